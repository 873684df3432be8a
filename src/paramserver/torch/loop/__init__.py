"""`paramserver.torch.join`: the user keeps their training loop, and every process runs it with its own optimizer.

`join` returns a `Run`, which takes a process through the epochs and steps. It uses these folders:

- `data` draws the batches, and divides them into parts.
- `parts` runs the inner loop, and combines what the parts produce.
- `state` saves and restores the user's objects.
- `guards` notices lines of the script that would give another result than a plain loop.
- `replica` connects the run to the other processes.
- `check` has the loops that run under `paramserver check`.
"""
