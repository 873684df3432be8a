"""The statistics of a job's data, which the workers compute before training."""
