import torch
import torch.distributed as dist
from project import Net, datasets, loss
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader, DistributedSampler

dist.init_process_group("gloo")
torch.manual_seed(0)
train_data, test_data = datasets()
sampler = DistributedSampler(train_data)
loader = DataLoader(train_data, batch_size=64 // dist.get_world_size(), sampler=sampler)
net = DistributedDataParallel(Net())
optimizer = torch.optim.Adam(net.parameters(), lr=0.003)
for epoch in range(20):
    sampler.set_epoch(epoch)
    for pictures in loader:
        optimizer.zero_grad()
        loss(net(pictures), pictures).backward()
        optimizer.step()

if dist.get_rank() == 0:
    net.eval()
    with torch.no_grad():
        print(loss(net.module(test_data), test_data).item())
dist.destroy_process_group()
