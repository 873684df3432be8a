"""Keys, certificates, and text that is safe to print."""
