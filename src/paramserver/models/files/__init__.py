"""Finds the files behind the name of a data source: folders and patterns, URLs, and the cache of this machine."""
