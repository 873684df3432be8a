"""Local steps on slow links: `train.py` is an ordinary training script, and `__main__.py` runs it on test machines."""
