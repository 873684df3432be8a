"""A server without a controller: it holds one partition, and executes the commands that arrive on a stream."""
