"""Drives training: submits jobs, starts local processes, reports progress and evaluates the result."""
