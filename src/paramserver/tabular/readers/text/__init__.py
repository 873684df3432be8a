"""Readers of text files: csv and svmlight."""
