"""One range of θ: the intake of pushes, storage, aggregation, optimizers and embedding tables."""
