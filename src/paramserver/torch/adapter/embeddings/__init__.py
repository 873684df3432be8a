"""A loop's embeddings with `sparse=True`, whose rows are on the servers.

Start with `tables`. It gives each layer a `remote_weight`, whose `lookups` find their `pulled_rows` and leave
`row_gradients` for the push.
"""
