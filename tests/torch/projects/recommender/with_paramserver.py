import torch
from project import Net, datasets

from paramserver import train

torch.manual_seed(0)
train_data, test_data = datasets()
result = train(
    Net(),
    train_data,
    loss=torch.nn.MSELoss(),
    test=test_data,
    learning_rate=0.01,
    batch_size=512,
    epochs=3,
    workers=2,
)
print(result.metrics["test_loss"])
