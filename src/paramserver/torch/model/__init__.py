"""A PyTorch module as the model of a job: workers compute its gradients, and the server has the optimizer.

`module.TorchModule` is that model. The other files read its examples, call it and compute its loss.
"""
