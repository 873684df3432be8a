"""Linux-specific features. These modules can be imported on any system, but are no-ops outside Linux."""
