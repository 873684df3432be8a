"""Embeddings with `sparse=True`. Their rows are on the servers, and a module computes with the rows of one batch.

`weights` finds these embeddings. While the module runs, `passes` replaces each weight with a `stand_in`.
`export` gives an ordinary module the trained rows, and `main_memory` serves them to a model on a GPU.
"""
