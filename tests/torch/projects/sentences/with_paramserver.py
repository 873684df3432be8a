import torch
from project import Net, collate, datasets
from torch.utils.data import DataLoader

from paramserver.torch import train

torch.manual_seed(0)
train_data, test_data = datasets()
loader = DataLoader(train_data, batch_size=64, shuffle=True, collate_fn=collate)
result = train(
    Net(),
    torch.nn.CrossEntropyLoss(),
    loader,
    test=DataLoader(test_data, collate_fn=collate),
    learning_rate=0.003,
    epochs=5,
    workers=2,
)
print(result.metrics["test_accuracy"])
