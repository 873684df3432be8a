"""What a training run returns: the result, the trained model, and warnings about what it has learnt."""
