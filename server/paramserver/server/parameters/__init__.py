"""The parameters: storage, aggregation, optimizers and embedding tables."""
