"""The job: its keys, defaults and bounds, and which settings fit together."""
