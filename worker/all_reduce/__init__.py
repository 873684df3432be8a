"""The all-reduce with which the processes of a script sum their gradients. See docs/architecture-scripts.md."""
