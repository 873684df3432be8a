"""Connects a user's loop to the other processes of its run. The server only plans their rounds.

Nothing here imports PyTorch.
"""
