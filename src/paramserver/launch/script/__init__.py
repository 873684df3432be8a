"""Starts the processes of a script that calls `paramserver.torch.join`, and their server.

A `launcher` keeps the `copies` of the script and the `run_server` running. The copies send it `notes`, from which
`output` learns whose lines to show. `presence` keeps the server up until all machines are done. Under torchrun or srun,
`ranks` starts or finds the server.
"""
