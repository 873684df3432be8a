import math

import torch
import torch.distributed as dist
from project import datasets, pretrained
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

EPOCHS, WARMUP = 8, 10

dist.init_process_group("gloo")
_, train_data, test_data = datasets()
sampler = DistributedSampler(train_data)
loader = DataLoader(train_data, batch_size=32 // dist.get_world_size(), sampler=sampler)
net = pretrained()
loss = nn.CrossEntropyLoss()
groups = [
    {"params": net.body.parameters(), "lr": 0.001},
    {"params": [net.head.weight], "lr": 0.01},
    {"params": [net.head.bias], "lr": 0.01, "weight_decay": 0.0},
]
optimizer = torch.optim.AdamW(groups, weight_decay=0.1)
steps = EPOCHS * len(loader)


def schedule(step):
    if step < WARMUP:
        return (step + 1) / WARMUP
    return 0.5 + 0.5 * math.cos(math.pi * (step - WARMUP) / (steps - WARMUP))


scheduler = torch.optim.lr_scheduler.LambdaLR(optimizer, schedule)
net = DistributedDataParallel(net)
for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    for pictures, labels in loader:
        optimizer.zero_grad()
        loss(net(pictures), labels).backward()
        nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        optimizer.step()
        scheduler.step()

if dist.get_rank() == 0:
    net.eval()
    pictures, labels = test_data[:]
    with torch.no_grad():
        print((net.module(pictures).argmax(1) == labels).float().mean().item())
dist.destroy_process_group()
