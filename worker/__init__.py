"""Reads data shards, computes gradients and pushes them to the server. Start with training_loop.py."""
