"""These tests use real processes."""

from tests.processes.conftest import cluster

__all__ = ["cluster"]
