"""`train` and `resume`: one training from the call to its result."""
