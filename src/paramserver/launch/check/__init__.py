"""`paramserver check`: launches the first steps of a script in several ways, and compares the results.

`script` runs the trials. The script's side of a trial is in `paramserver.torch.loop.check`.
"""
