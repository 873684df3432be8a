"""The experiments of docs/experiments.md, each a command: `python -m experiments.NAME`.

They call `paramserver.compare`, and share `report` for tables and pictures.
"""
