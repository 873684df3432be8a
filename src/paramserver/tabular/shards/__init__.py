"""A table as the data of a job: its shards with their statistics and batches, and data to score on."""
