"""Scoring θ on validation and test data, by one worker or by several."""
