"""Reads data shards, computes gradients and pushes them to the server."""
