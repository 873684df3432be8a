"""Turns processes that a launcher, ssh or Ray has started (ranks) into one worker for each machine, and into servers.

Every `rank` reports what its machine offers through the `rendezvous` to the `roster`, and gets its role back. `roles`
decides who runs what. The `leader` holds the roster, and runs the coordinator.
"""
