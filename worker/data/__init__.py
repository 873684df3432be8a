"""The data of a job as a worker holds it: which rows belong to a shard, and which to a batch. Start at `job_data`."""
