"""What the record of an OUT (`shared.output`) says of its tars and shards.

A tar is a result. One that replaces clips is staged: it is not current until `pipelines.maintain.replacement` commits it, and its
fact `replaced` lists the rows that are waiting for that. A shard is a result without files once all its tars are written.
"""

import re
from collections import defaultdict
from dataclasses import asdict

from pipelines.engine import manifest
from pipelines.engine.manifest import Run
from shared.output import Output, Result
from shared.shards import current

RUN = "run"
"""The key of the run that is worked on. During a `--redo` it differs from that of the manifest, whose clips are still current."""
REOPENED = Result(facts={"reopened": True})
"""A shard that was finished, and of which some videos are labeled again."""
NAME = re.compile(r"(?P<run>[0-9a-f]+)-(?P<shard>\d{6,})(-[0-9a-f_]+(\.\d+)?)?")
"""Matches the name of a shard, and that of a tar. The number after the dot counts how often clips were taken out of the tar."""


class Tars:
    """The tars of a locked OUT. `by_shard` has those that existed when this was made."""

    def __init__(self, target: Output) -> None:
        self.target, self.out, self.folder = target, target.folder, target.uri("shards")
        self.current_run = next(iter(manifest.runs(self.out).values()), None)
        self.run = Run(**target.results[RUN].facts) if RUN in target.results else self.current_run
        self.is_redo = bool(self.run and self.current_run and self.run.name != self.current_run.name)
        self.by_shard: dict[int, list[str]] = defaultdict(list)
        """The keys of the tars of each shard number, of any run."""
        for key in sorted(target.results):
            if key.startswith("shards/") and (name := NAME.fullmatch(key.removeprefix("shards/"))):
                self.by_shard[int(name["shard"])].append(key)

    def names(self, shard: int) -> list[str]:
        """The name of the shard with this number in the run that is worked on, and then in the one that it replaces."""
        return [*dict.fromkeys(manifest.shard_name(run.name, shard) for run in (self.run, self.current_run) if run)]

    def state(self, name: str) -> Result | None:
        """None for a shard that was never finished."""
        return self.target.results.get(shard_key(name))

    def is_finished(self, name: str) -> bool:
        return self.state(name) == Result()

    def is_replacing(self, shard: int) -> bool:
        """Whether new tars of a shard are staged."""
        results = (self.target.results[key] for key in self.by_shard.get(shard, ()))
        return self.is_redo or any(result.facts.get("replaced") or not result.is_current for result in results)

    def has(self, tar: str) -> bool:
        """Whether this name of a tar is taken."""
        return tar_key(tar) in self.target.results

    def reserve(self, tar: str) -> None:
        """Call it before a worker writes the tar."""
        self.target.reserve(current.files_of(tar))

    def commit(self, tar: str, sha256: str) -> None:
        is_current = not self.is_replacing(shard_number(tar))
        self.target.commit({tar_key(tar): current.result_of(tar, sha256[:16], is_current=is_current)})

    def finish(self, name: str) -> None:
        """Records that all tars of a shard are committed."""
        self.target.commit({shard_key(name): Result()})


def run_result(run: Run) -> Result:
    return Result(facts=asdict(run))


def shard_key(name: str) -> str:
    return f"finished/{name}"


def tar_key(tar: str) -> str:
    """The key of a tar's result. It stays when the tar is written again without some clips."""
    return f"shards/{tar.partition('.')[0]}"


def shard_number(name: str) -> int:
    """The number in the name of a shard or of a tar."""
    return int(name.split("-")[1])
