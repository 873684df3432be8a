"""`paramserver.torch.join`: the user keeps their training loop, and every process runs it with its own optimizer.

`join` returns a `Run`, which yields a `Step` for each batch. `replica` connects the run to the other processes.
"""
