"""Your own PyTorch loop as a program, built on `Connection`. The servers know nothing of it.

`connect` uses `dense` and `embeddings` to turn the model into θ, and `batches` to turn the loader into steps. `run` has
the methods that the loop calls, `loss` weights its pushes, and `result` loads the trained θ.
"""
