"""PyTorch loops on a GPU beside plain loops, and on the many cores of such a machine."""
