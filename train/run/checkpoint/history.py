"""Enters a run's checkpoints and models into the record of its folder, and tells which of them were given up.

Going back deletes what came after a step, but a mirror that deletes nothing keeps it. So the record keeps every entry, and marks
those that are no longer current. An entry is known by the checksum of its JSON file. What the record does not know counts as
current: earlier releases entered nothing, and a mirror may have copied the record before the newest checkpoint.
"""

import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from ....shared import output
from ....shared.errors import NotFound
from ....shared.files.paths import AnyPath
from ....shared.output import Output, Result, checksums


def enter(target: Output, name: str, content: bytes) -> None:
    """Makes a checkpoint or a model current. Its JSON file has this name and this content, and is written afterwards."""
    target.commit({_key(name, content): _entry(content)})
    target.snapshot_if_due()


def abandon_after(target: Output, name: str, step: int, folders: Iterable[AnyPath]) -> None:
    """Gives up all entries after a step whose JSON file has this name, and those of these folders that come after it."""
    entries = {key: result for key, result in target.results.items() if key.startswith(f"{name}/")}
    for folder in folders:
        with suppress(NotFound, FileNotFoundError, ValueError, KeyError):  # a damaged one is never used
            content = (folder / name).read_bytes()
            entries.setdefault(_key(name, content), _entry(content))
    target.commit(
        {key: replace(each, is_current=each.is_current and each.facts["step"] <= step) for key, each in entries.items()}
    )


def find_abandoned(run: AnyPath, name: str, folders: Iterable[AnyPath]) -> list[AnyPath]:
    """Those of these checkpoints or models that the run has given up. `name` is that of their JSON file."""
    state = output.read(run)
    keys = {key for key, result in state.results.items() if not result.is_current} if state else set()
    found = []
    for folder in folders if keys else ():
        with suppress(NotFound, FileNotFoundError):
            if _key(name, (folder / name).read_bytes()) in keys:
                found.append(folder)
    return found


def _key(name: str, content: bytes) -> str:
    return f"{name}/{checksums.of_bytes(content)}"


def _entry(content: bytes) -> Result:
    return Result(fingerprint=checksums.of_bytes(content), facts={"step": json.loads(content)["step"]})
