import torch
from project import datasets, pretrained

from paramserver.torch import train

_, train_data, test_data = datasets()
net = pretrained()
groups = [
    {"params": net.body.parameters(), "lr": 0.001},
    {"params": [net.head.weight], "lr": 0.01},
    {"params": [net.head.bias], "lr": 0.01, "weight_decay": 0.0},
]
result = train(
    net,
    torch.nn.CrossEntropyLoss(),
    train_data,
    test=test_data,
    optimizer=torch.optim.AdamW(groups, weight_decay=0.1),
    schedule="cosine",
    warmup_steps=10,
    clip_norm=1.0,
    batch_size=32,
    epochs=8,
    workers=2,
)
print(result.metrics["test_accuracy"])
