"""Files of the state directory: snapshots and the write-ahead log."""
