"""Everything that moves bytes between processes."""
