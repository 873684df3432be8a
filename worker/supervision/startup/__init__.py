"""The worker puts this folder on the PYTHONPATH of a script, so that Python runs `sitecustomize` first."""
