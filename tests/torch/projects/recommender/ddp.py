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
loader = DataLoader(train_data, batch_size=512 // dist.get_world_size(), sampler=sampler)
net = Net()
loss = nn.MSELoss()
optimizers = [
    torch.optim.SparseAdam([net.users.weight, net.films.weight], lr=0.01),
    torch.optim.Adam(net.top.parameters(), lr=0.01),
]
net = DistributedDataParallel(net)
for epoch in range(3):
    sampler.set_epoch(epoch)
    for ids, stars in loader:
        net.zero_grad()
        loss(net(ids), stars).backward()
        for optimizer in optimizers:
            optimizer.step()

if dist.get_rank() == 0:
    ids, stars = test_data[:]
    with torch.no_grad():
        print(loss(net.module(ids), stars).item())
dist.destroy_process_group()
