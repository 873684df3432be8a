"""Measures the sparse models on generated click logs, beside Vowpal Wabbit."""
