import torch
from project import Net, datasets, loss

from paramserver.torch import train

torch.manual_seed(0)
train_data, test_data = datasets()
result = train(
    Net(),
    loss,
    (train_data, train_data),
    test=(test_data, test_data),
    learning_rate=0.003,
    batch_size=64,
    epochs=20,
    workers=2,
)
print(result.metrics["test_loss"])
