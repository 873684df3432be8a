"""One run of a job: where it trains, and how it begins, continues and ends."""
