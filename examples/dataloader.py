"""Reads the training clips of a dataset folder in batches: python examples/dataloader.py OUT"""

import sys

from torch.utils.data import DataLoader, WeightedRandomSampler

import worldreel

dataset = worldreel.ClipDataset(sys.argv[1], frames=9, size=(96, 128), labels=["rgb", "depth", "cameras"])
sampler = WeightedRandomSampler(dataset.weights, num_samples=len(dataset))  # by each item's `weight`

for batch in DataLoader(dataset, batch_size=2, sampler=sampler):
    rgb = batch["rgb"].permute(0, 1, 4, 2, 3) / 127.5 - 1  # batch, frames, 3, height, width
    has_depth = batch["depth"] > 0  # use it to mask a loss on depth
    print(f"{tuple(rgb.shape)}: {has_depth.float().mean():.0%} have depth, scale: {batch['scale_source']}")
