"""The experiments of docs/experiments.md, each a command: `python -m benchmarks.experiments.NAME`.

They call `paramserver.compare`, and share `report` for tables and pictures.
"""
