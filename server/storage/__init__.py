"""Files of the state directory: snapshots, the write-ahead log, and the lists of jobs and keys."""
