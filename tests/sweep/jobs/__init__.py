"""Trains built-in models with ordinary settings on real data, and judges them with numpy and scikit-learn."""
