"""Joins a robot's actions to the frames of each item: python examples/robot_actions.py OUT ACTIONS

For a video `episode_7.mp4`, the folder ACTIONS holds `episode_7.npy`, with one row for each frame of the video file.
"""

import sys
from pathlib import Path

import numpy as np
import torch
from torch.utils.data import DataLoader

import worldreel


def read_actions(source: str, source_frames: torch.Tensor) -> torch.Tensor:
    """Returns the action at each frame. A clip may skip frames, so relative actions must be accumulated instead."""
    episode = np.load(Path(sys.argv[2], f"{Path(source).stem}.npy"))
    return torch.from_numpy(episode)[source_frames]


dataset = worldreel.ClipDataset(sys.argv[1], frames=5, labels=["rgb", "depth"], seed=0)
loader = DataLoader(dataset, batch_size=2)

for epoch in range(2):
    dataset.set_epoch(epoch)
    for batch in loader:
        actions = torch.stack([read_actions(*keys) for keys in zip(batch["source"], batch["source_frames"])])
        print(f"epoch {epoch}: actions {tuple(actions.shape)} for the frames {batch['source_frames'].tolist()}")
