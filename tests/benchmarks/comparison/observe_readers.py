"""Reads three epochs with `ClipDataset` and `stream_clips` on one and two ranks, and records their order and content.

It also records the order of a stream that has further stages, and of one that is resumed.
Its argument is the folder that `write_datasets.py` has written.
"""

import inspect
import os
import sys
import tempfile
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch
from torch import distributed, multiprocessing
from torch.utils.data import DataLoader, DistributedSampler
from torchdata.stateful_dataloader import StatefulDataLoader

from tests.benchmarks.comparison import record
from tests.benchmarks.comparison.record import Record
from worldreel import ClipDataset, stream_clips

EPOCHS = 3
SHAPE = {"frames": 5, "size": (32, 48)}
RANDOM = SHAPE | {"window": "random", "seed": 1}

Item = dict[str, Any]
AddStages = Callable[[Any], Any]


@dataclass(frozen=True, kw_only=True)
class Use:
    """One way in which a program reads its epochs."""

    dataset: str
    arguments: dict[str, Any]
    shuffles: bool = False
    workers: int = 0
    sets_epoch: bool = False


USES = {
    "defaults": Use(dataset="estimated", arguments=SHAPE),
    "partial_clips": Use(dataset="estimated", arguments=SHAPE | {"weights": True, "partial_clips": True}),
    "shuffled, weights": Use(dataset="estimated", arguments=RANDOM | {"weights": True}, shuffles=True),
    "shuffled, 2 workers": Use(dataset="exact", arguments=RANDOM, shuffles=True, workers=2),
    "shuffled, 2 workers, set_epoch": Use(dataset="exact", arguments=RANDOM, shuffles=True, workers=2, sets_epoch=True),
}

STAGES: dict[str, AddStages] = {
    "no stage": lambda stream: stream,
    "batched": lambda stream: stream.batched(2, " ".join),
    "with_epoch": lambda stream: stream.with_epoch(4),
    "batched, with_epoch": lambda stream: stream.batched(2, " ".join).with_epoch(2),
    "shuffle": lambda stream: stream.shuffle(4),
    "shuffle, batched, with_epoch": lambda stream: stream.shuffle(4).batched(2, " ".join).with_epoch(2),
}
"""Stages that a program adds to a stream. Here they get the names of the items, because only the order is observed."""


def read_dataset(folder: str, use: Use) -> Iterator[list[Item]]:
    dataset = ClipDataset(folder, **use.arguments)
    sampler = DistributedSampler(dataset, shuffle=use.shuffles)
    loader = DataLoader(dataset, batch_size=None, sampler=sampler, num_workers=use.workers)
    for epoch in range(EPOCHS):
        sampler.set_epoch(epoch)
        if use.sets_epoch:
            dataset.set_epoch(epoch)
        yield list(loader)


def read_stream(folder: str, use: Use) -> Iterator[list[Item]]:
    stream = stream_clips(folder, shuffle=use.shuffles, **use.arguments)
    loader = DataLoader(stream, batch_size=None, num_workers=use.workers)
    for epoch in range(EPOCHS):
        if use.sets_epoch:
            stream.set_epoch(epoch)
        yield list(loader)


def name_item(item: Item) -> str:
    """The beginning of the clip's ID, and the first frame of the item's window."""
    return f"{item['id'][:4]}@{int(item['source_frames'][0])}"


def observe_stages(folder: str, add_stages: AddStages) -> dict[str, Any]:
    """Records the steps of a run's epochs, and those of new runs that resume it in either documented way."""

    def start_run() -> StatefulDataLoader:
        stream = stream_clips(folder, labels=["rgb"], shuffle=True, **RANDOM)
        return StatefulDataLoader(add_stages(stream.map(name_item)), batch_size=None)

    uninterrupted = start_run()
    seen = {f"epoch {epoch}": list(uninterrupted) for epoch in range(EPOCHS)}

    restarted = start_run()
    restarted.dataset.set_epoch(1)
    seen["after set_epoch(1)"] = list(restarted)

    next(iter(restarted))
    resumed = start_run()
    resumed.load_state_dict(restarted.state_dict())
    seen["resumed after a step of epoch 2"] = list(resumed)
    return seen


def observe_rank(rank: int, num_ranks: int, datasets: str, meeting: Path) -> None:
    """Joins the other ranks, reads all epochs in every way, and saves its record in a subfolder of `meeting`."""
    distributed.init_process_group("gloo", init_method=(meeting / "group").as_uri(), rank=rank, world_size=num_ranks)
    torch.manual_seed(0)

    seen = {}
    for reader, read in (ClipDataset, read_dataset), (stream_clips, read_stream):
        for name, use in USES.items():
            if not use.arguments.keys() <= inspect.signature(reader).parameters.keys():
                continue  # if the other version has these arguments, that is a difference
            for epoch, items in enumerate(read(f"{datasets}/{use.dataset}", use)):
                heading = f"{reader.__name__} ({name}), rank {rank} of {num_ranks}, epoch {epoch}"
                seen[heading] = observe_order(items)
                seen[f"{heading}: content"] = observe_content(items)

    for name, add_stages in STAGES.items():
        seen[f"stages of a stream ({name}), rank {rank} of {num_ranks}"] = observe_stages(
            f"{datasets}/exact", add_stages
        )

    (meeting / str(rank)).mkdir()
    record.save(seen, meeting / str(rank))
    distributed.destroy_process_group()


def observe_order(items: list[Item]) -> dict[str, Any]:
    return {"order": " ".join(map(name_item, items)), "distinct clips": len({item["id"] for item in items})}


def observe_content(items: list[Item]) -> dict[str, Any]:
    """Joins the values of each key in a fixed order, so that another order of the items leaves them the same."""
    items = sorted(items, key=name_item)
    content = {record.SUBJECT: list(map(name_item, items))}
    for key in items[0] if items else ():
        values = [item[key] for item in items]
        content[key] = torch.stack(values).numpy() if torch.is_tensor(values[0]) else values
    return content


def observe(datasets: str) -> Record:
    os.environ.setdefault("GLOO_SOCKET_IFNAME", "lo0" if sys.platform == "darwin" else "lo")
    seen = {}
    for num_ranks in (1, 2):
        with tempfile.TemporaryDirectory() as meeting:
            arguments = num_ranks, datasets, Path(meeting)
            multiprocessing.start_processes(observe_rank, arguments, num_ranks, start_method="fork")
            for rank in range(num_ranks):
                seen |= record.load(Path(meeting, str(rank)))

    # This follows the ranks, so that they are forked from a process that has read nothing.
    dataset = ClipDataset(f"{datasets}/estimated")
    seen["attributes of a dataset"] = {name: getattr(dataset, name, None) for name in ("frames", "size", "weights")}
    return seen


if __name__ == "__main__":
    record.save(observe(*sys.argv[1:]))
