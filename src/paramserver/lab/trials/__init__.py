"""Trials, by which `compare` and `plan` judge ways to train: their record, how they run, and how they are printed."""
