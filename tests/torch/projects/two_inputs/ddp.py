import torch
import torch.distributed as dist
from project import Net, datasets
from torch import nn
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
train_data, test_data = datasets()
sampler = DistributedSampler(train_data)
loader = DataLoader(train_data, batch_size=64 // dist.get_world_size(), sampler=sampler)
net = DistributedDataParallel(Net())
loss = nn.BCEWithLogitsLoss()
optimizer = torch.optim.Adam(net.parameters(), lr=0.003)
for epoch in range(4):
    sampler.set_epoch(epoch)
    for pictures, is_larger in loader:
        optimizer.zero_grad()
        loss(net(**pictures), is_larger).backward()
        optimizer.step()

if dist.get_rank() == 0:
    right = 0
    with torch.no_grad():
        for pictures, is_larger in DataLoader(test_data, batch_size=256):
            right += ((net.module(**pictures) > 0) == is_larger).sum().item()
    print(right / len(test_data))
dist.destroy_process_group()
