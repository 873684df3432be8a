"""Jobs from submission to result: events in, commands for the partitions out, snapshots and recovery."""
