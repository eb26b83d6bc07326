"""Looks up shards and video batches in a dataset folder's record, the log of its committed files (`shared.output`).

Each tar has one entry. A tar with relabeled clips is hidden from readers until `pipelines.maintain.replacement` commits
it, and the fact `replaced` lists the rows that are waiting for that. A batch gets an entry without files once all its
tars are written.
"""

import re
from collections import defaultdict
from dataclasses import asdict

from ...shared.output import Output, RecordEntry
from . import manifest
from .manifest import LabelingSetup

RUN = "run"
"""The key under which the record stores the `LabelingSetup` in progress.

During a `--redo`, the manifest still has the previous setup, whose clips readers see.
"""
REOPENED = RecordEntry(facts={"reopened": True})
"""The state of a finished batch of which some videos are labeled again."""
NAME = re.compile(r"(?P<run>[0-9a-f]+)-(?P<batch>\d{6,})(-[0-9a-f_]+(\.\d+)?)?")
"""Matches the name of a batch or a tar. The number after the dot counts how often clips were taken out of the tar."""


class Tars:
    """Looks up a dataset's labeling progress: which tar shards exist, and which batches of videos are finished.

    It also knows which batches are being relabeled. The caller must hold the dataset folder's lock.
    """

    def __init__(self, target: Output) -> None:
        """Reads the dataset's current recipe and the one being applied, and groups its shards by video batch."""
        self.target = target
        self.out = target.folder
        self.folder = target.uri("shards")
        self.current_run = next(iter(manifest.read_setups(self.out).values()), None)
        self.run = LabelingSetup(**target.results[RUN].facts) if RUN in target.results else self.current_run
        self.is_redo = bool(self.run and self.current_run and self.run.name != self.current_run.name)

        self.by_batch: dict[int, list[str]] = defaultdict(list)
        """The keys of the tars of each batch number, under any setup. Tars that are written later are not added."""
        for key in sorted(target.results):
            if key.startswith("shards/") and (name := NAME.fullmatch(key.removeprefix("shards/"))):
                self.by_batch[int(name["batch"])].append(key)

    def names(self, batch: int) -> list[str]:
        """Returns a batch's name under the recipe in progress and, during a `--redo`, under the replaced recipe."""
        return [*dict.fromkeys(manifest.batch_name(run.name, batch) for run in (self.run, self.current_run) if run)]

    def state(self, name: str) -> RecordEntry | None:
        """Returns the stored state of a batch that is finished or `REOPENED`, and None for any other batch."""
        return self.target.results.get(batch_key(name))

    def is_finished(self, name: str) -> bool:
        return self.state(name) == RecordEntry()

    def is_replacing(self, batch: int) -> bool:
        """Returns whether a batch is being relabeled, so that its new shards are hidden from readers for now."""
        results = (self.target.results[key] for key in self.by_batch.get(batch, ()))
        return self.is_redo or any(result.facts.get("replaced") or not result.is_current for result in results)

    def has(self, tar: str) -> bool:
        """Whether this name of a tar is taken."""
        return tar_key(tar) in self.target.results


def run_result(run: LabelingSetup) -> RecordEntry:
    return RecordEntry(facts=asdict(run))


def batch_key(name: str) -> str:
    return f"finished/{name}"


def tar_key(tar: str) -> str:
    """Returns a tar's key in the dataset's record. Rewriting the tar without some clips does not change its key."""
    return f"shards/{tar.partition('.')[0]}"


def batch_number(name: str) -> int:
    """The batch number in the name of a batch or of a tar."""
    return int(name.split("-")[1])
