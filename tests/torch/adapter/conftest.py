"""Fixtures for the tests of PyTorch loops."""

from tests.support.processes.shared_server import address, job, shared_address  # noqa: F401
