"""Trains a tiny camera-conditioned model on two CPU ranks: python examples/resume_with_lightning.py OUT RUN STEPS

If the folder RUN has a checkpoint, training continues with the batches that an uninterrupted run would have had. It
needs `pip install lightning torchdata`.

Copy the class `LightningLoader`, and set `max_steps`. To shorten an epoch, use the stream's `with_epoch`, which counts
for each worker, and not `limit_train_batches`. Lightning saves only the first rank's state, so do not drop clips with
`.select()` on several ranks.
"""

import sys
from collections.abc import Iterator
from pathlib import Path

import lightning
import torch
import webdataset
from lightning.pytorch.callbacks import ModelCheckpoint
from torchdata.stateful_dataloader import StatefulDataLoader

import worldreel

BATCH_SIZE = 2
WORKERS = 2


class LightningLoader(StatefulDataLoader):
    """Saves its state from before the latest batch, which Lightning has fetched ahead but not trained on yet."""

    def __iter__(self) -> Iterator[dict]:
        self.dataset.saves_trained_batches = True  # the stream warns otherwise
        batches = super().__iter__()
        self.trained_state = super().state_dict()
        for batch in batches:
            yield batch
            self.trained_state = super().state_dict()
        self.trained_state = super().state_dict()

    def state_dict(self) -> dict:
        has_length = hasattr(self.dataset, "__len__")  # Lightning then does not fetch ahead
        return super().state_dict() if has_length else self.trained_state


def add_plucker_maps(item: dict) -> dict:
    """Adds each pixel's ray in the world, as its moment and its direction. The shape is frames, height, width, 6."""
    _, height, width, _ = item["rgb"].shape
    v, u = torch.meshgrid(torch.arange(height) + 0.5, torch.arange(width) + 0.5, indexing="ij")
    fx, fy, cx, cy = item["intrinsics"].T[..., None, None]
    x, y = (u - cx) / fx, (v - cy) / fy
    in_camera = torch.stack((x, y, torch.ones_like(x)), dim=-1)

    rotation, origin = item["world_from_cam"][:, :3, :3], item["world_from_cam"][:, None, None, :3, 3]
    direction = torch.nn.functional.normalize(torch.einsum("tij,thwj->thwi", rotation, in_camera), dim=-1)
    return item | {"plucker": torch.cat((torch.linalg.cross(origin, direction), direction), dim=-1)}


class Model(lightning.LightningModule):
    """Predicts the color of each pixel from its ray and from the first frame."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Linear(3 + 6, 16), torch.nn.ReLU(), torch.nn.Linear(16, 3))

    def training_step(self, batch: dict) -> torch.Tensor:
        video = batch["rgb"] / 127.5 - 1
        inputs = torch.cat((video[:, :1].expand_as(video), batch["plucker"]), dim=-1)
        errors = (self.layers(inputs) - video).square().flatten(1).mean(1)
        loss = (errors * batch["weight"]).mean()  # the stream gives each clip once, whatever its sampling weight

        samples = [f"{clip[:8]}@{frames[0]}" for clip, frames in zip(batch["id"], batch["source_frames"].tolist())]
        step = f"step {self.global_step}, epoch {self.current_epoch}, rank {self.global_rank}"
        sys.stdout.write(f"{step}: {' '.join(samples)}, loss {loss:.5f}\n")
        sys.stdout.flush()
        return loss

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.Adam(self.parameters(), lr=0.01)


def main(dataset_folder: str, run_folder: str, steps: str) -> None:
    lightning.seed_everything(0)
    stream = worldreel.stream_clips(
        dataset_folder,
        frames=5,
        size=(32, 48),
        labels=["rgb", "cameras"],
        partial_clips=True,  # a clip with unreliable depth is as good as any other here
        window="random",
        shuffle=True,
        seed=0,
        handler=webdataset.warn_and_continue,
    )
    loader = LightningLoader(stream.map(add_plucker_maps), batch_size=BATCH_SIZE, num_workers=WORKERS)

    trainer = lightning.Trainer(
        accelerator="cpu",
        devices=2,
        max_steps=int(steps),  # without it, Lightning ignores the stream's state at the end of an epoch
        callbacks=[ModelCheckpoint(run_folder, "last", every_n_train_steps=1, enable_version_counter=False)],
        logger=False,
        enable_progress_bar=False,
    )
    checkpoint = Path(run_folder, "last.ckpt")
    trainer.fit(Model(), loader, ckpt_path=checkpoint if checkpoint.exists() else None)


if __name__ == "__main__":
    main(*sys.argv[1:])
