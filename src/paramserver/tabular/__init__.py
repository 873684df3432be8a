"""Tables: their readers and encoding, and the built-in models with their default settings."""
