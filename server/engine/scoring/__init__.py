"""Scoring θ on validation, test and training data, by one worker or by several."""
