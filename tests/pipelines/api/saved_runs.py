"""Runs that are interrupted under an earlier release and resumed under this one. It needs nothing else of the tests."""

import json
from itertools import islice
from pathlib import Path

from torchdata.stateful_dataloader import StatefulDataLoader

import worldreel

STAGES = {
    "plain": lambda clips: clips,
    "repeated": lambda clips: clips.repeat(2),
    "epochs": lambda clips: clips.with_epoch(8),
    "shuffle stage": lambda clips: clips.shuffle(4),
    "shuffle stage in epochs": lambda clips: clips.shuffle(30).with_epoch(25),
}
EPOCH = 2
STOP = 2
"""The runs are interrupted after this many batches of `EPOCH`."""


def name_window(item):
    return f"{item['id']}@{int(item['source_frames'][0])}"


def make_loader(out, stages, workers, shuffle):
    clips = worldreel.stream_clips(out, frames=9, labels=["cameras"], window="random", shuffle=shuffle, seed=0)
    clips = STAGES[stages](clips.map(name_window))
    context = "fork" if workers else None
    return StatefulDataLoader(clips, 2, num_workers=workers, collate_fn=list, multiprocessing_context=context)


def save(out, runs, path):
    """Writes each run's state."""
    results = []
    for run in runs:
        loader = make_loader(out, *run)
        loader.dataset.set_epoch(EPOCH)
        batches = iter(loader)
        list(islice(batches, STOP))
        results.append(loader.state_dict())
    Path(path).write_text(json.dumps(results))
