"""Measures the DeepFM of `examples/deep_fm.py`: on real clicks beside a plain loop and TorchRec, and on large data."""
