"""The folder of an export: its options, the files of each clip, and the files that list all clips.

The files of a clip, or of consecutive clips, are one result. It includes `exported/CLIP_ID.json`, their description.
"""

import json
import re
from collections.abc import Mapping
from typing import Any

from ...shared import config, files, output
from ...shared.errors import InputError
from ...shared.output import Content, Output, Result
from ..curate.kept import Row
from . import descriptions, upgrade
from .formats import realestate10k
from .provenance import Provenance
from .sequence import Format

SETTINGS = "export.json"
DESCRIPTIONS = "exported"
SPLITS = "splits.json"
_LISTS = "lists"
"""The key of the result with the files that list many clips."""
_OUTDATED = "outdated"
"""A hash that no request has."""


class ExportFolder:
    """A locked export.

    Raises InputError if it has other settings and `redo` is not set, or a file of the user's under the name of a list.
    """

    def __init__(self, target: Output, settings: dict[str, Any], format_: Format, *, redo: bool = False) -> None:
        self.target = target
        self.settings = settings
        self.format = format_
        other_settings = self._describe_other_settings()
        self.has_other_settings = other_settings is not None
        if self.has_other_settings and not redo:
            raise InputError(
                f"{target.folder}: holds an export with other options ({other_settings}). Use the same options again, "
                "choose another folder with --to, or add --redo to replace the whole export."
            )

        target.check_names([SPLITS])
        upgrade.adopt_exported(target, _LISTS, format_.lists, marker=SETTINGS)
        target.check_names(format_.lists)
        if not self.has_other_settings:
            self._commit_settings()

    def list_keys(self) -> set[str]:
        """Returns the keys of the results that hold clips."""
        return self.target.results.keys() - {SETTINGS, _LISTS}

    def read_description(self, key: str) -> Row:
        """Reads the description of a result. It has no sequences if the folder lacks that result."""
        return descriptions.read(self.target.uri(key)) if key in self.target.results else {"sequences": []}

    def read_listed_captions(self) -> dict[str, str]:
        """Returns the caption of each sequence that the folder's lists name."""
        return realestate10k.read_captions(self.target.folder) if self.format.lists else {}

    def knows_files(self, key: str) -> bool:
        """Returns whether the record names the files of a result. The first releases kept no record."""
        return bool(self.target.results[key].fingerprint)

    def has_files(self, key: str) -> bool:
        """Returns False if the user has deleted all frames and labels of a result."""
        names = (name for name in self.target.results[key].files if name != key)
        return not self.knows_files(key) or any(files.exists(self.target.uri(name)) for name in names)

    def find_files(self, key: str, sequence_name: str) -> list[str]:
        """Returns the URIs of the existing files of one sequence of a result."""
        if self.knows_files(key):
            names = [name for name in self.target.results[key].files if name != key]
        else:
            names = [uri.removeprefix(f"{self.target.folder}/") for uri in files.list_files(self.target.folder)]
        uris = (self.target.uri(name) for name in names if _is_file_of(sequence_name, name))
        return list(filter(files.exists, uris))

    def delete_sequence(self, key: str, sequence_name: str, provenance: Provenance) -> None:
        """Deletes one of a result's sequences. The result counts as outdated from then on."""
        description = self.read_description(key)
        description["sequences"] = [each for each in description["sequences"] if each["name"] != sequence_name]
        names = [name for name in self.target.results[key].files if name == key or not _is_file_of(sequence_name, name)]
        facts = _to_facts(provenance, description) | {"options_hash": _OUTDATED}
        self.target.commit({key: Result(fingerprint=_OUTDATED, files=names, facts=facts)}, {key: _to_json(description)})

    def replace(self, key: str, description: Row, provenance: Provenance, *, fingerprint: str, staging: str) -> None:
        """Replaces all files of a result by those that a worker has written to the folder `staging`."""
        contents = output.staged_files(staging) | {key: _to_json(description)}
        upgrade.adopt_exported(self.target, key, contents, marker=_LISTS)
        self.target.put(key, fingerprint, contents, _to_facts(provenance, description))

    def amend(
        self, key: str, description: Row, provenance: Provenance, *, fingerprint: str = "", staging: str = ""
    ) -> None:
        """Gives a result a new description, and the files in the folder `staging`, if any. Its other files stay."""
        contents: dict[str, Content] = {**output.staged_files(staging)} if staging else {}
        if not self.target.has_written(key, _to_json(description)) and description != self.read_description(key):
            contents[key] = _to_json(description)

        existing = self.target.results[key]
        facts = _to_facts(provenance, description)
        amended = Result(fingerprint=fingerprint or existing.fingerprint, files=existing.files, facts=facts)
        self.target.commit({key: amended}, contents)

    def commit_lists(self, captions: Mapping[str, str], dropped: set[str], *, is_complete: bool) -> None:
        """Drops these results, lists the sequences that `captions` names, and writes the splits of all sequences.

        New settings are recorded only if the export `is_complete`, so that a folder with mixed files still needs `--redo`.
        """
        facts = (result.facts for key, result in self.target.results.items() if key not in dropped)
        splits = dict(sorted(pair for each in facts for pair in each.get("splits", {}).items() if pair[1]))
        contents = splits_file(splits)
        marks = {name: {"split": split} for name, split in splits.items()}
        for file, entry in self.format.lists.items():
            contents[file] = _to_json([entry(name, captions[name]) | marks.get(name, {}) for name in sorted(captions)])
        lists = Result(fingerprint=config.digest([captions, splits]), files=sorted(contents))
        self.target.commit({**dict.fromkeys(dropped), _LISTS: lists}, contents)
        if self.has_other_settings and is_complete:
            self._commit_settings()

    def _commit_settings(self) -> None:
        self.target.put(SETTINGS, config.digest(self.settings), {SETTINGS: json.dumps(self.settings).encode()})

    def _describe_other_settings(self) -> str | None:
        """Returns the folder's settings as text for a message, or None if they are those of this command."""
        target = self.target
        if SETTINGS not in target.results:
            return None
        if files.exists(target.uri(SETTINGS)):
            text = files.read_bytes(target.uri(SETTINGS)).decode(errors="replace")
            return None if text == json.dumps(self.settings) else text[:200]

        if target.results[SETTINGS].fingerprint in ("", config.digest(self.settings)):
            return None
        has_clips = any(target.is_whole(target.results[key]) for key in self.list_keys())
        return "--format, --size or --shot" if has_clips else None


def key_of(clip_id: str) -> str:
    """The key of the result that begins with this clip. It is also the name of the result's description."""
    return f"{DESCRIPTIONS}/{clip_id}.json"


def splits_file(splits: Mapping[str, str | None]) -> dict[str, bytes]:
    """The file that maps the name of each sequence to its split. There is no file if the clips were not curated."""
    return {SPLITS: _to_json(splits)} if any(splits.values()) else {}


def _is_file_of(sequence_name: str, file_name: str) -> bool:
    """Returns whether a file, or one of its folders, is named after a sequence."""
    return re.search(rf"(^|/){re.escape(sequence_name)}[./_]", file_name) is not None


def _to_facts(provenance: Provenance, description: Row) -> Row:
    return vars(provenance) | {"splits": descriptions.splits(description)}


def _to_json(value: Any) -> bytes:
    return json.dumps(value, indent=1).encode()
