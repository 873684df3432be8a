"""What workers report about their shards, and how those reports are combined."""
