"""A training run from the call to its result: `train` and `paramserver launch`.

`settings` turns the arguments into a job, and `runs` trains it, with `in_process` if there are no worker processes.
`progress` shows the run, `directory` records it, and `results` has the objects that the caller gets.
"""
