"""Trains a small depth network with Ray Train on two workers: python examples/train_with_ray.py OUT RUN

Ray Data reads the clips, and gives each worker an equal share. On a cluster, RUN must be on shared storage.
"""

import os
import sys

import ray.train
import ray.train.torch
import torch

import worldreel

EPOCHS = 2


def compute_loss(network: torch.nn.Module, batch: dict[str, torch.Tensor]) -> torch.Tensor:
    """Weights the error of each pixel by its `depth_weight`, and that of each clip by its sampling `weight`."""
    rgb = batch["rgb"].permute(0, 4, 1, 2, 3) / 127.5 - 1  # batch, 3, frames, height, width
    errors = (network(rgb)[:, 0] - batch["depth"].log1p()).abs() * batch["depth_weight"]
    return (errors.mean((1, 2, 3)) * batch["weight"]).mean()


def train_on_worker() -> None:
    network = ray.train.torch.prepare_model(torch.nn.Conv3d(3, 1, 3, padding=1))
    optimizer = torch.optim.Adam(network.parameters())
    device = ray.train.torch.get_device()
    clips = ray.train.get_dataset_shard("train")

    for epoch in range(EPOCHS):  # each has another order, and other windows
        for batch in clips.iter_torch_batches(batch_size=2, collate_fn=worldreel.collate):
            tensors = {name: value.to(device) for name, value in batch.items() if isinstance(value, torch.Tensor)}
            loss = compute_loss(network, tensors)
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
            print(f"epoch {epoch}: {len(batch['rgb'])} clips, loss {loss.item():.3f}")


if __name__ == "__main__":
    out, run = sys.argv[1:]
    dataset = worldreel.ray_dataset(out, frames=9, labels=["rgb", "depth"], weights=True, shuffle=True)
    trainer = ray.train.torch.TorchTrainer(
        train_on_worker,
        datasets={"train": dataset},
        scaling_config=ray.train.ScalingConfig(num_workers=2, use_gpu=torch.cuda.device_count() >= 2),
        run_config=ray.train.RunConfig(storage_path=run if "://" in run else os.path.abspath(run)),
    )
    trainer.fit()
