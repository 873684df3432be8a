"""What a large embedding table costs its servers, in memory and in pauses; see `__main__`."""
