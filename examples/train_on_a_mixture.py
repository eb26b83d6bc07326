"""Trains a small network on two folders: torchrun --nproc-per-node=2 examples/train_on_a_mixture.py WEB LAB

Three quarters of the items come from WEB. Landscape and portrait clips keep their shapes, in separate batches.
"""

import os
import sys

import torch
from torch.nn.parallel import DistributedDataParallel
from torch.utils.data import DataLoader

import worldreel

EPOCHS = 2


def compute_loss(network: torch.nn.Module, batch: dict[str, torch.Tensor]) -> torch.Tensor:
    """Weights the error of each pixel by the weight of its label, and that of each clip by its sampling `weight`."""
    rgb = batch["rgb"].permute(0, 4, 1, 2, 3) / 127.5 - 1
    predicted = network(rgb).permute(0, 2, 3, 4, 1)  # batch, frames, height, width, depth and flow
    depth_errors = (predicted[..., 0] - batch["depth"]).abs() * batch["depth_weight"]
    flow_errors = (predicted[:, :-1, ..., 1:] - batch["flow"]).abs().sum(-1) * batch["flow_weight"]
    return ((depth_errors.mean((1, 2, 3)) + flow_errors.mean((1, 2, 3))) * batch["weight"]).mean()


if __name__ == "__main__":
    web, lab = sys.argv[1:]
    has_gpus = torch.cuda.device_count() >= int(os.environ["LOCAL_WORLD_SIZE"])
    device = torch.device(f"cuda:{os.environ['LOCAL_RANK']}" if has_gpus else "cpu")
    torch.distributed.init_process_group("nccl" if has_gpus else "gloo")

    stream = worldreel.stream_clips(
        {web: 3, lab: 1},
        frames=9,
        size=[(48, 64), (64, 48)],
        fps=(7, 11),
        labels=["rgb", "depth", "flow"],
        weights=True,
        normalize=True,  # so that depth has the same unit in all clips
        batch_size=2,
        shuffle=True,
        seed=0,
    )
    loader = DataLoader(stream, batch_size=None)  # add `num_workers` for real clips
    network = DistributedDataParallel(torch.nn.Conv3d(3, 3, 3, padding=1).to(device))
    optimizer = torch.optim.Adam(network.parameters())

    for epoch in range(EPOCHS):
        stream.set_epoch(epoch)
        for batch in loader:
            tensors = {name: value.to(device) for name, value in batch.items() if isinstance(value, torch.Tensor)}
            loss = compute_loss(network, tensors)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()

            rank, (height, width) = torch.distributed.get_rank(), batch["rgb"].shape[2:4]
            sys.stdout.write(f"epoch {epoch} rank {rank} {height}x{width} {','.join(batch['id'])} loss {loss:.3f}\n")
            sys.stdout.flush()
    torch.distributed.destroy_process_group()
