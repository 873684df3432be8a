"""Connects a user's loop to the other processes of its run. The server only adds their vectors.

Nothing here imports PyTorch.
"""
