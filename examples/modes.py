"""Shows who waits in each mode if one of four workers is five times slower than the others."""

from sklearn.datasets import load_digits

import paramserver as ps

data = load_digits(return_X_y=True)
results = {
    mode: ps.simulate(
        "mlp",
        data,
        workers=[1, 1, 1, 5],
        mode=mode,
        optimizer="sgd",
        learning_rate=0.1,
        standardize=True,
        batch_size=256,
        epochs=1000,  # so many that the fast workers of async never use up their lead
        max_seconds=100,
    )
    for mode in ("sync", "ssp", "async")
}
ps.plot(results, file="modes.svg")
