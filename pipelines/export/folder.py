"""The folder of an export: its options, the files of each clip, and the files that list all clips.

The files of a clip, or of consecutive clips, are one result. It includes `exported/CLIP_ID.json`, their description.
"""

import json
from collections.abc import Iterable, Mapping
from dataclasses import replace
from typing import Any

from ...shared import config, files, output, scale
from ...shared.errors import InputError
from ...shared.output import Output, Result
from ...shared.output.replacing import find_lost_inputs
from ..curate.kept import Row
from . import upgrade
from .sequence import Format

SETTINGS = "export.json"
DESCRIPTIONS = "exported"
SPLITS = "splits.json"
_LISTS = "lists"
"""The key of the result with the files that list many clips."""
_OUTDATED = "outdated"
"""A fingerprint that no request has."""


class ExportFolder:
    """A locked export. Raises InputError if it has other options, or a file of the user's under the name of a list."""

    def __init__(self, target: Output, settings: dict[str, Any], format_: Format) -> None:
        self.target = target
        self.settings = settings
        self.format = format_
        text = json.dumps(settings)
        if SETTINGS in target.results and files.exists(uri := target.uri(SETTINGS)):
            before = files.read_bytes(uri).decode(errors="replace")
            if before != text:
                advice = "Use the same options again, or choose another folder with --to."
                raise InputError(f"{target.folder}: holds an export with other options ({before[:200]}). {advice}")
        elif target.results.get(SETTINGS, Result()).fingerprint not in ("", config.digest(settings)):
            has_clips = any(target.is_whole(target.results[key]) for key in self.list_keys())
            if has_clips:
                raise InputError(f"{target.folder}: holds an export with other options. Choose another folder.")
        target.check_names([SPLITS])
        upgrade.adopt_exported(target, _LISTS, format_.lists, marker=SETTINGS)
        target.check_names(format_.lists)
        target.put(SETTINGS, config.digest(settings), {SETTINGS: text.encode()})

    def list_keys(self) -> set[str]:
        """The keys of the results that hold clips."""
        return self.target.results.keys() - {SETTINGS, _LISTS}

    def read_description(self, key: str) -> dict[str, Any]:
        """The description of a result. It has no sequences if the folder lacks that file."""
        uri = self.target.uri(key)
        is_there = key in self.target.results and files.exists(uri)
        return json.loads(files.read_bytes(uri)) if is_there else {"sequences": []}

    def commit_clips(self, key: str, fingerprint: str, staging: str, description: Row, facts: Row) -> None:
        """Commits the files that a worker has staged. Raises WorseResult if the existing files are better."""
        self.check_other_request(key, description, facts)
        target = self.target
        contents = output.staged_files(staging) | {key: _to_json(description)}
        upgrade.adopt_exported(target, key, contents, marker=_LISTS)
        upgrade.record_inputs(target, key, self.settings["size"])
        existing = target.results.get(key, Result())
        if not any(files.exists(target.uri(name)) for name in existing.files if name != key):
            target.commit({key: None})  # only the description is left, so there is nothing to protect
        target.put(key, fingerprint, contents, {**facts, "splits": _splits_of(description)})

    def find_lost_by_regrouping(self, key: str, new_keys: Mapping[str, str]) -> set[str]:
        """The inputs of a result that its clips lack in the results which now hold them. `new_keys` is by clip ID."""
        ids = (clip_id for ranges in _frame_ranges(self.read_description(key)) for clip_id, _, _ in ranges)
        upgrade.record_inputs(self.target, key, self.settings["size"])
        results = self.target.results
        successors = (results.get(new_keys[clip_id], Result()) for clip_id in ids if clip_id in new_keys)
        return {name for successor in successors for name in find_lost_inputs(results[key], successor)}

    def check_other_request(self, key: str, description: Row, facts: Row) -> None:
        """Raises WorseResult if an export of another dataset, or with other filters, would take away frames or labels."""
        existing = self.target.results.get(key, Result())
        if existing.facts.get("choice") in (None, facts["choice"]) or not self.target.is_whole(existing):
            return
        lost = set(existing.facts.get("labels", ())) - set(facts["labels"])
        if _count_frames(description) < _count_frames(self.read_description(key)):
            lost.add("frames that this command leaves out")
        if lost:
            raise output.WorseResult(self.target.folder, lost)

    def has_same_frames(self, key: str, description: Row) -> bool:
        """Whether an existing result is complete, and has the frame ranges of this description."""
        is_whole = self.target.is_whole(self.target.results[key])
        return is_whole and _frame_ranges(self.read_description(key)) == _frame_ranges(description)

    def update_description(self, key: str, rows: Iterable[Row]) -> dict[str, Any]:
        """Gives an existing result the splits and scale sources of these index rows, and returns its description."""
        by_id = {row["clip_id"]: row for row in rows}
        description = self.read_description(key)
        before = _to_json(description)
        for sequence in description["sequences"]:
            clips = [by_id[clip["clip_id"]] for clip in sequence["clips"]]
            sequence["split"] = clips[0]["split"] or sequence.get("split")
            sequence.setdefault("scale_source", scale.least_reliable(map(scale.source_of_row, clips)))
        result = self.target.results[key]
        if (splits := _splits_of(description)) != result.facts.get("splits"):
            result = replace(result, fingerprint=_OUTDATED, facts={**result.facts, "splits": splits})
        after = _to_json(description)
        self.target.commit({key: result}, {} if after == before else {key: after})
        return description

    def commit_lists(self, captions: Mapping[str, str], dropped: set[str]) -> None:
        """Drops these results, lists the sequences that `captions` names, and writes the splits of all sequences."""
        facts = (result.facts for key, result in self.target.results.items() if key not in dropped)
        splits = dict(sorted(pair for each in facts for pair in each.get("splits", {}).items() if pair[1]))
        contents = splits_file(splits)
        marks = {name: {"split": split} for name, split in splits.items()}
        for file, entry in self.format.lists.items():
            contents[file] = _to_json([entry(name, captions[name]) | marks.get(name, {}) for name in sorted(captions)])
        lists = Result(fingerprint=config.digest([captions, splits]), files=sorted(contents))
        self.target.commit({**dict.fromkeys(dropped), _LISTS: lists}, contents)


def key_of(clip_id: str) -> str:
    """The key of the result that begins with this clip. It is also the name of the result's description."""
    return f"{DESCRIPTIONS}/{clip_id}.json"


def splits_file(splits: Mapping[str, str | None]) -> dict[str, bytes]:
    """The file that maps the name of each sequence to its split. There is no file if the clips were not curated."""
    return {SPLITS: _to_json(splits)} if any(splits.values()) else {}


def _frame_ranges(description: Row) -> list[list[tuple[str, int, int]]]:
    sequences = description["sequences"]
    return [
        [(clip["clip_id"], clip["first_frame"], clip["last_frame"]) for clip in each["clips"]] for each in sequences
    ]


def _count_frames(description: Row) -> int:
    return sum(clip["num_frames"] for each in description["sequences"] for clip in each["clips"])


def _splits_of(description: Row) -> dict[str, str | None]:
    return {each["name"]: each["split"] for each in description["sequences"]}


def _to_json(value: Any) -> bytes:
    return json.dumps(value, indent=1).encode()
