"""Tracks which checkpoints and models of a run are current, and which are abandoned.

A run abandons a checkpoint by going back to an earlier step, or by training past its step while it is missing. Such a
checkpoint may return, from a backup or from a mirror that deletes nothing. The folder's record therefore keeps an
entry for every checkpoint and model, under the checksum of its JSON file, and marks the abandoned ones.

A checkpoint without an entry counts as current. Earlier releases made no entries, and a mirror may have copied the
record before the newest checkpoint.
"""

import json
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace

from ....shared import output
from ....shared.errors import NotFound
from ....shared.files.paths import AnyPath
from ....shared.output import Output, RecordEntry, checksums


def enter(target: Output, name: str, content: bytes, passed: range = range(0)) -> None:
    """Makes a checkpoint or a model current. Its JSON file has this name and this content, and is written afterwards.

    `passed` are the steps that were trained since the last one. Their entries belong to an earlier attempt, and are abandoned.
    """
    entries = _read_entries(target, name)
    left = {key: replace(each, is_current=False) for key, each in entries.items() if each.facts["step"] in passed}
    target.commit(left | {_key(name, content): _entry(content)})
    target.snapshot_if_due()


def abandon_after(target: Output, name: str, step: int, folders: Iterable[AnyPath]) -> None:
    """Marks the checkpoints or models after a step as abandoned. `name` is the name of their JSON file. Those of the
    `folders` that have no entry get one first."""
    entries = _read_entries(target, name)
    for folder in folders:
        with suppress(NotFound, FileNotFoundError, ValueError, KeyError):  # a damaged one is never used
            content = (folder / name).read_bytes()
            entries.setdefault(_key(name, content), _entry(content))
    target.commit(
        {key: replace(each, is_current=each.is_current and each.facts["step"] <= step) for key, each in entries.items()}
    )


def list_steps(target: Output | None, name: str, *, with_abandoned: bool = False) -> set[int]:
    """The steps of the entries whose JSON file has this name, whether or not their files exist."""
    entries = _read_entries(target, name) if target else {}
    return {each.facts["step"] for each in entries.values() if each.is_current or with_abandoned}


def find_abandoned(run: AnyPath, name: str, folders: Iterable[AnyPath]) -> list[AnyPath]:
    """Returns the abandoned ones among these checkpoints or models. `name` is the name of their JSON file."""
    state = output.read(run)
    keys = {key for key, result in state.results.items() if not result.is_current} if state else set()
    found = []
    for folder in folders if keys else ():
        with suppress(NotFound, FileNotFoundError):
            if _key(name, (folder / name).read_bytes()) in keys:
                found.append(folder)
    return found


def _read_entries(target: Output, name: str) -> dict[str, RecordEntry]:
    return {key: result for key, result in target.results.items() if key.startswith(f"{name}/")}


def _key(name: str, content: bytes) -> str:
    return f"{name}/{checksums.of_bytes(content)}"


def _entry(content: bytes) -> RecordEntry:
    return RecordEntry(fingerprint=checksums.of_bytes(content), facts={"step": json.loads(content)["step"]})
