import torch
import torch.distributed as dist
from project import Net, collate, datasets
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
train_data, test_data = datasets()
sampler = DistributedSampler(train_data)
loader = DataLoader(train_data, batch_size=64 // dist.get_world_size(), sampler=sampler, collate_fn=collate)
net = DistributedDataParallel(Net())
loss = nn.CrossEntropyLoss()
optimizer = torch.optim.Adam(net.parameters(), lr=0.003)
for epoch in range(5):
    sampler.set_epoch(epoch)
    for words, labels in loader:
        optimizer.zero_grad()
        loss(net(words), labels).backward()
        optimizer.step()

if dist.get_rank() == 0:
    net.eval()
    right = 0
    with torch.no_grad():
        for words, labels in DataLoader(test_data, batch_size=256, collate_fn=collate):
            right += (net.module(words).argmax(1) == labels).sum().item()
    print(right / len(test_data))
dist.destroy_process_group()
