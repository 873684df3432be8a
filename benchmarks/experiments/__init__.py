"""The experiments of docs/performance.md, each a command: `python -m benchmarks.experiments.NAME`.

They call `paramserver.compare`, and share `report` for tables and pictures.
"""
