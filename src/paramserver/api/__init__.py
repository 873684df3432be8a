"""The function `train`, which chooses between `training` and `torch` by the kind of model."""
