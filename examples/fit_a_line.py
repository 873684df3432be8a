"""The textbook's example: four workers fit a line to 1,000 noisy points by gradient descent, starting from θ = 0."""

import numpy as np

import paramserver as ps

rng = np.random.default_rng(0)
X = rng.random((1000, 1))
y = 2 * X + 1 + 0.1 * rng.normal(size=(1000, 1))

result = ps.train(
    "linear_regression",
    (X, y),
    start={"w": np.zeros(1), "b": 0},
    workers=4,
    optimizer="sgd",
    learning_rate=0.1,
    steps=1000,
    batch_size=0,  # Every step uses all points.
    standardize=False,
    alpha=0,  # No penalty.
)
print(f"slope {result.theta['w'][0]:.3f}, intercept {result.theta['b'][0]:.3f}")
print(f"mean squared error {np.mean((y - result.predict(X)) ** 2):.4f}")
