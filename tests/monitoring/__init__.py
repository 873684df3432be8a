"""Tests of `serve --metrics`, and of the alerts in examples/monitoring."""
