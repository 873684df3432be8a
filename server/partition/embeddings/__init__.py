"""Embedding tables: rows of parameters, indexed by 64-bit keys. Each step touches only a few rows."""
