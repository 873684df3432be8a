"""Tests of keys, roles and limits, and of hostile workers, files and messages."""
