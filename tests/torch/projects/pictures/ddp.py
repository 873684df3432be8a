import torch
import torch.distributed as dist
from project import Net, datasets
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

EPOCHS = 10


def accuracy(net, data):
    net.eval()
    right = 0
    with torch.no_grad():
        for pictures, labels in DataLoader(data, batch_size=256):
            right += (net(pictures).argmax(1) == labels).sum().item()
    return right / len(data)


dist.init_process_group("gloo")
rank, processes = dist.get_rank(), dist.get_world_size()
torch.manual_seed(rank)
train_data, validation_data, test_data = datasets()
sampler = DistributedSampler(train_data)
loader = DataLoader(train_data, batch_size=64 // processes, sampler=sampler)
net = DistributedDataParallel(Net())
loss = nn.CrossEntropyLoss()
optimizer = torch.optim.AdamW(net.parameters(), lr=0.003)
best = 0.0
for epoch in range(EPOCHS):
    sampler.set_epoch(epoch)
    net.train()
    for pictures, labels in loader:
        optimizer.zero_grad()
        loss(net(pictures), labels).backward()
        optimizer.step()
    if rank == 0:
        score = accuracy(net.module, validation_data)
        if score > best:
            best = score
            torch.save(net.module.state_dict(), "best.pt")

if rank == 0:
    net.module.load_state_dict(torch.load("best.pt"))
    print(accuracy(net.module, test_data))
dist.destroy_process_group()
