"""File formats other than tables, and compressed, remote and cached files."""
