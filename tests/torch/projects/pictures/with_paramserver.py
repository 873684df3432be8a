import torch
from project import Net, datasets
from torch import nn

from paramserver.torch import train

torch.manual_seed(0)
train_data, validation_data, test_data = datasets()
net = Net()
result = train(
    net,
    nn.CrossEntropyLoss(),
    train_data,
    validation=validation_data,
    test=test_data,
    watch="accuracy",
    optimizer="adamw",
    learning_rate=0.003,
    epochs=10,
    batch_size=64,
    workers=2,
)
print(result.metrics["test_accuracy"])
