"""The jobs of a server, from submission to result: the queue, the current job, and the earlier ones."""
