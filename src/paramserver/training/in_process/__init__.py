"""Trains inside the calling process, and estimates whether worker processes would be faster."""
