"""Runs, records and prints trials: the training runs that `compare` and `plan` use to judge ways to train."""
