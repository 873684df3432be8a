import jax
import numpy as np
import optax
from project import Net, datasets

BATCH, EPOCHS = 64, 10

(pictures, labels), (test_pictures, test_labels) = datasets()
net = Net()
params = net.init(jax.random.key(0), pictures[:1])
optimizer = optax.adamw(0.003, weight_decay=1e-4)
state = optimizer.init(params)


def loss(params, x, y, key):
    scores = net.apply(params, x, train=True, rngs={"dropout": key})
    return optax.softmax_cross_entropy_with_integer_labels(scores, y).mean()


@jax.jit
def step(params, state, x, y, key):
    gradient = jax.grad(loss)(params, x, y, key)
    updates, state = optimizer.update(gradient, state, params)
    return optax.apply_updates(params, updates), state


random = np.random.default_rng(0)
key = jax.random.key(1)
for _ in range(EPOCHS):
    order = random.permutation(len(labels))
    for start in range(0, len(order), BATCH):
        rows = order[start : start + BATCH]
        key, own = jax.random.split(key)
        params, state = step(params, state, pictures[rows], labels[rows], own)

print(float((net.apply(params, test_pictures).argmax(1) == test_labels).mean()))
