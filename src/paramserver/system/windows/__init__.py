"""Windows-specific support code."""
