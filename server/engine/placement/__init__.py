"""Which worker gets which shards: by its speed, by its site, or by its rank."""
