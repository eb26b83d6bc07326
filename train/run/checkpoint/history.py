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


def register(locked_folder: Output, json_name: str, content: bytes, trained_steps: range = range(0)) -> None:
    """Records a new checkpoint or saved model in the training run's history.

    Call this before writing its JSON file, whose name and `content` identify it. `trained_steps` are the steps since
    the previous checkpoint. Any older checkpoint within them is left from an earlier attempt, and is marked as
    obsolete.
    """
    entries = _read_entries(locked_folder, json_name)
    superseded = {
        key: replace(entry, is_current=False) for key, entry in entries.items() if entry.facts["step"] in trained_steps
    }
    locked_folder.commit(superseded | {_key(json_name, content): _entry(content)})
    locked_folder.snapshot_if_due()


def abandon_after(locked_folder: Output, json_name: str, step: int, folders: Iterable[AnyPath]) -> None:
    """Marks the checkpoints or saved models after `step` as obsolete, when training goes back to that step.

    `folders` are the existing ones. Each is remembered by the checksum of its JSON file `json_name`, so it stays
    obsolete even if a backup restores it later.
    """
    entries = _read_entries(locked_folder, json_name)
    for folder in folders:
        with suppress(NotFound, FileNotFoundError, ValueError, KeyError):  # a damaged one is never used
            content = (folder / json_name).read_bytes()
            entries.setdefault(_key(json_name, content), _entry(content))

    locked_folder.commit(
        {
            key: replace(entry, is_current=entry.is_current and entry.facts["step"] <= step)
            for key, entry in entries.items()
        }
    )


def list_steps(locked_folder: Output | None, json_name: str, *, with_abandoned: bool = False) -> set[int]:
    """Returns the steps of the registered checkpoints or models, whether or not their files still exist."""
    entries = _read_entries(locked_folder, json_name) if locked_folder else {}
    return {entry.facts["step"] for entry in entries.values() if entry.is_current or with_abandoned}


def find_abandoned(run_folder: AnyPath, json_name: str, folders: Iterable[AnyPath]) -> list[AnyPath]:
    """Returns the checkpoint or model folders that no longer belong to the run's history.

    For example, going back to step 100 abandons the checkpoint of step 200, even if a backup restores it later.
    A folder is recognized by the checksum of its file `json_name`.
    """
    record = output.read(run_folder)
    if record is None:
        return []
    abandoned_keys = {key for key, entry in record.results.items() if not entry.is_current}
    if not abandoned_keys:
        return []

    abandoned_folders = []
    for folder in folders:
        with suppress(NotFound, FileNotFoundError):
            if _key(json_name, (folder / json_name).read_bytes()) in abandoned_keys:
                abandoned_folders.append(folder)
    return abandoned_folders


def _read_entries(locked_folder: Output, json_name: str) -> dict[str, RecordEntry]:
    return {key: result for key, result in locked_folder.results.items() if key.startswith(f"{json_name}/")}


def _key(json_name: str, content: bytes) -> str:
    return f"{json_name}/{checksums.of_bytes(content)}"


def _entry(content: bytes) -> RecordEntry:
    return RecordEntry(fingerprint=checksums.of_bytes(content), facts={"step": json.loads(content)["step"]})
