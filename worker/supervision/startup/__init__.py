"""A folder that the worker puts on the PYTHONPATH of a script, so that Python runs `sitecustomize` before the script."""
