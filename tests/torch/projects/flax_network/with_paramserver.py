import jax
import optax
from project import Net, datasets

from paramserver.jax import train

train_data, test_data = datasets()
net = Net()
params = net.init(jax.random.key(0), train_data[0][:1])


def loss(params, x, y, key):
    scores = net.apply(params, x, train=True, rngs={"dropout": key})
    return optax.softmax_cross_entropy_with_integer_labels(scores, y).mean()


params, result = train(
    loss,
    params,
    train_data,
    test=test_data,
    predict=lambda params, x: net.apply(params, x).argmax(1),
    optimizer="adamw",
    learning_rate=0.003,
    weight_decay=1e-4,
    batch_size=64,
    epochs=10,
    workers=2,
)
print(result.metrics["test_accuracy"])
