"""`torchrun --nproc-per-node=2 two_ranks.py OUT FOLDER`: trains on every reader in every kind of loop.

Each rank writes FOLDER/RANK.json, with the numbers of the clips that it got in each epoch of each case.
"""

import json
import os
import sys
from collections.abc import Callable, Iterator
from datetime import timedelta
from pathlib import Path

import torch
from torch.utils.data import DataLoader, DistributedSampler, default_collate

import worldreel
from worldreel.shared.errors import InputError

EPOCHS = 2
Epochs = list[list[int]]


def numbers(items: list[dict]) -> torch.Tensor:
    return default_collate([int(item["id"]) for item in items])


def train(loader: DataLoader) -> Epochs:
    """Simulates training, and returns the clip numbers of each epoch.

    Every step waits for the other rank, as in DDP.
    """
    epochs: Epochs = []
    for _ in range(EPOCHS):
        epochs.append([])
        for batch in loader:
            torch.distributed.all_reduce(torch.ones(1))
            epochs[-1] += batch.tolist()
    return epochs


def plain(dataset: object, **options: object) -> Epochs:
    sampler = DistributedSampler(dataset) if isinstance(dataset, worldreel.ClipDataset) else None
    return train(DataLoader(dataset, sampler=sampler, collate_fn=numbers, **options))


def prepare(loader: DataLoader, dispatch_batches: bool | None) -> DataLoader:
    from accelerate import Accelerator, DataLoaderConfiguration

    config = DataLoaderConfiguration(dispatch_batches=dispatch_batches)
    return Accelerator(cpu=True, dataloader_config=config).prepare(loader)


def accelerate(dataset: object, **options: object) -> Epochs:
    return train(prepare(DataLoader(dataset, collate_fn=numbers, **options), None))


def accelerate_undispatched(dataset: object, **options: object) -> Epochs:
    return train(prepare(DataLoader(dataset, collate_fn=numbers, **options), False))


def lightning(dataset: object, **options: object) -> Epochs:
    """Trains a dummy model with Lightning's DDP, and returns the clip numbers that this rank saw in each epoch."""
    from lightning import LightningModule, Trainer

    epochs: Epochs = [[] for _ in range(EPOCHS)]

    class Model(LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.weight = torch.nn.Parameter(torch.ones(()))

        def training_step(self, batch: torch.Tensor) -> torch.Tensor:
            epochs[self.current_epoch] += batch.tolist()
            return self.weight * batch.sum()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters())

    trainer = Trainer(accelerator="cpu", devices=2, strategy="ddp", max_epochs=EPOCHS, barebones=True)
    trainer.fit(Model(), DataLoader(dataset, collate_fn=numbers, **options))
    return epochs


def cases(out: str) -> Iterator[tuple[str, Callable[..., Epochs], object, dict]]:
    """Yields (name, training loop, dataset, `DataLoader` options) for every combination that is tested."""

    def stream(split: str) -> object:
        clips = worldreel.stream_clips(out, split=split, labels=["cameras"], shuffle=True)
        if torch.distributed.get_rank() == 0:
            next(iter(clips))  # a preview on one rank
        return clips

    for loop in (plain, accelerate, accelerate_undispatched, lightning):
        for split in ("train", "validation"):
            dataset = worldreel.ClipDataset(out, split=split, labels=["cameras"])
            for workers in (0, 2):
                options = {
                    "batch_size": 2,
                    "num_workers": workers,
                    "multiprocessing_context": "fork" if workers else None,
                }
                yield f"{split} {loop.__name__} stream {workers}", loop, stream(split), options
                yield f"{split} {loop.__name__} dataset {workers}", loop, dataset, options
    spawned = {"batch_size": 2, "num_workers": 1, "multiprocessing_context": "spawn", "persistent_workers": True}
    yield "validation accelerate_undispatched stream spawned", accelerate_undispatched, stream("validation"), spawned


def refusal_of_text(out: str) -> str:
    """Returns the error for items with text under Accelerate. Only rank 0 reads, and it fails before it sends."""
    loader = prepare(DataLoader(worldreel.stream_clips(out, labels=["cameras"])), None)
    try:
        return "" if torch.distributed.get_rank() else str(next(iter(loader)))
    except InputError as error:
        return str(error)


def drop_clips(out: str) -> dict[str, object]:
    """A filter leaves the ranks unequally many clips. Evaluation can read them so, but training needs `with_epoch`."""
    clips = worldreel.stream_clips(out, labels=["cameras"], shuffle=True).select(lambda item: item["id"] in "125")
    return {"pass": numbers(list(clips)).tolist(), "epochs": plain(clips.with_epoch(6), batch_size=2)}


def main(out: str, folder: str) -> None:
    """Runs every training loop on this rank, and writes the clips that it saw to `folder`/RANK.json."""
    torch.distributed.init_process_group("gloo", timeout=timedelta(seconds=300))
    torch.manual_seed(torch.distributed.get_rank())

    dropping = drop_clips(out)
    epochs_by_case = {}
    for name, loop, dataset, options in cases(out):
        epochs_by_case[name] = loop(dataset, **options)
        # a rank with too few steps fails here, because the other one sends something of another size
        torch.distributed.all_reduce(torch.ones(64))

    report = {"cases": epochs_by_case, "dropping": dropping, "text": refusal_of_text(out)}
    Path(folder, f"{os.environ['RANK']}.json").write_text(json.dumps(report))
    torch.distributed.barrier()
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    main(*sys.argv[1:])
