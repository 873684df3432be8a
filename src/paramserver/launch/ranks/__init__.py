"""Turns processes that a launcher or Ray has started (ranks) into one worker for each machine, and into servers.

Every `rank` reports what its machine offers to the `roster`, which runs with the coordinator, and gets its role back.
`roles` decides who runs what. Under `paramserver run`, the reports travel through the `rendezvous`; on Ray, as calls.
"""
