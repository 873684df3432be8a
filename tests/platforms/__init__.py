"""Training on an imitation of macOS, and on Python for Windows under Wine."""
