"""Shows who waits in each mode if one of four workers is five times slower than the others."""

from sklearn.datasets import load_digits

import paramserver as ps

data = load_digits(return_X_y=True)
# sync averages four gradients in one update. The other modes apply each gradient separately, so they need a quarter of
# the learning rate to take the same step per example.
rates = {"sync": 0.1, "ssp": 0.1 / 4, "async": 0.1 / 4}
results = {
    mode: ps.simulate(
        "mlp",
        data,
        workers=[1, 1, 1, 5],
        mode=mode,
        optimizer="sgd",
        learning_rate=rate,
        standardize=True,
        batch_size=256,
        epochs=1000,
        max_seconds=100,
    )
    for mode, rate in rates.items()
}
ps.plot(results, file="modes.svg")
