"""One training from the call to its result: `train` (in `train_call`), `resume`, and `paramserver run` (`launcher`).

`settings` turns the arguments into a job, `runs` trains it while `progress` shows it and `directory` records it, and
`results` is what the caller gets.
"""
