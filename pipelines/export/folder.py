"""The folder of an export: its options, the files of each clip, and the files that list all clips.

The files of a clip, or of consecutive clips, are one result. It includes `exported/CLIP_ID.json`, their description.
"""

import json
import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import replace
from functools import cached_property, partial
from typing import Any, BinaryIO

from ...shared import config, files
from ...shared.errors import InputError
from ...shared.output import Content, Output, PackedFacts, RecordEntry, StagedFile
from ...shared.process import messages
from . import descriptions, upgrade
from .commit_queue import CommitQueue
from .descriptions import Description
from .formats import realestate10k
from .provenance import Provenance
from .sequence import Format

SETTINGS = "export.json"
SPLITS = "splits.json"
_LISTS = "lists"
"""The key of the result with the files that list many clips."""
_OUTDATED = "outdated"
"""A placeholder that equals no real hash, so that the files count as outdated."""


class ExportFolder:
    """Reads and updates the output folder of `worldreel export --format`, which the caller has locked."""

    def __init__(self, target: Output, settings: dict[str, Any], format_: Format) -> None:
        self.target = target
        self.settings = settings
        self.format = format_
        self.queue = CommitQueue(target)
        self.has_other_settings = False
        """Whether the user has asked to replace an export that has other settings."""
        self._is_claimed = False

    def claim(self, *, redo: bool = False) -> None:
        """Prepares the folder for new clips and lists, and saves the export's settings in it if it is new.

        Raises InputError if the folder was exported with other settings and `redo` is not set, or if a list such as
        `splits.json` would overwrite a file of the user's. Clips can still be deleted then, but the lists stay.
        """
        target = self.target
        other_settings = self._describe_other_settings()
        if other_settings is not None and not redo:
            raise InputError(
                f"{target.folder}: holds an export with other options ({other_settings}). Use the same options again, "
                "choose another folder with --to, or add --redo to replace the whole export."
            )

        target.check_names([SPLITS])
        upgrade.adopt_exported(target, _LISTS, self.format.lists, marker=SETTINGS)
        target.check_names(self.format.lists)
        self.has_other_settings = other_settings is not None
        if not self.has_other_settings:
            self._commit_settings()
        self._is_claimed = True

    def list_keys(self) -> set[str]:
        """Returns the key of each exported clip or shot in the folder's record."""
        return self.target.results.keys() - {SETTINGS, _LISTS}

    def read_description(self, key: str) -> Description:
        """Reads the JSON metadata of an exported clip or shot. An unknown key gives an empty list of sequences."""
        return descriptions.read(self.target.uri(key)) if key in self.target.results else {"sequences": []}

    @cached_property
    def listed_captions(self) -> dict[str, str]:
        """The caption of each sequence that the folder's lists named before this command."""
        return realestate10k.read_captions(self.target.folder) if self.format.lists and self._is_claimed else {}

    def knows_files(self, key: str) -> bool:
        """Returns whether the files of an exported clip or shot were recorded. The first releases recorded none."""
        return bool(self.target.results[key].fingerprint)

    def has_files(self, key: str) -> bool:
        """Returns False if the user has deleted all frames and labels of an exported clip or shot."""
        names = (name for name in self.target.results[key].files if name != key)
        return not self.knows_files(key) or any(files.exists(self.target.uri(name)) for name in names)

    def find_files(self, key: str, sequence_name: str) -> list[str]:
        """Returns the URIs of the files that exist for the exported video `sequence_name`.

        `key` is the relative path of the JSON metadata that lists this video.
        """
        if self.knows_files(key):
            names = [name for name in self.target.results[key].files if name != key]
        else:
            names = [uri.removeprefix(f"{self.target.folder}/") for uri in files.list_files(self.target.folder)]
        uris = (self.target.uri(name) for name in names if _is_file_of(sequence_name, name))
        return list(filter(files.exists, uris))

    def delete_sequence(self, key: str, sequence_name: str, provenance: Provenance) -> None:
        """Deletes the exported video `sequence_name` and its labels.

        A shot may be exported as several videos, which its JSON metadata file `key` lists. The remaining ones are
        marked as outdated.
        """
        description = self.read_description(key)
        description["sequences"] = [
            sequence for sequence in description["sequences"] if sequence["name"] != sequence_name
        ]
        remaining_files = [
            name for name in self.target.results[key].files if name == key or not _is_file_of(sequence_name, name)
        ]

        facts = _to_facts(provenance, description) | {"options_hash": _OUTDATED}
        self.target.commit(
            {key: RecordEntry(fingerprint=_OUTDATED, files=remaining_files, facts=facts)},
            {key: descriptions.encode(description)},
        )

    def queue_result(
        self,
        key: str,
        description: Description,
        provenance: Provenance,
        *,
        fingerprint: str,
        staged_files: Mapping[str, StagedFile],
        keeps_other_files: bool,
    ) -> None:
        """Queues the files of one exported clip or shot, to be moved into the export folder with the next batch.

        Args:
            key: The relative path of its JSON metadata, which identifies it in the export.
            description: The content of that metadata.
            provenance: The dataset, labels and options that it was exported from.
            fingerprint: A hash of all inputs, by which a later export sees whether the files are up to date.
            staged_files: The temporary files that a worker has written, by their final names.
            keeps_other_files: Whether its existing files stay too, because at most the metadata has changed.

        Raises:
            InputError: If one of the files would replace a file that the user has created or edited.
        """
        if keeps_other_files:
            names = self.target.results[key].files
        else:
            names = sorted(staged_files)
            upgrade.adopt_exported(self.target, key, names, marker=_LISTS)
        self.target.check_contents(staged_files)

        facts = PackedFacts(_to_facts(provenance, description))
        self.queue.add(key, RecordEntry(fingerprint=fingerprint, files=names, facts=facts), staged_files)

    def amend(self, key: str, description: Description, provenance: Provenance) -> None:
        """Updates the JSON metadata of an exported clip or shot at once, and keeps its fingerprint and other files."""
        content = descriptions.encode(description)
        is_unchanged = self.target.has_written(key, content) or description == self.read_description(key)
        amended = replace(self.target.results[key], facts=PackedFacts(_to_facts(provenance, description)))
        self.target.commit({key: amended}, {} if is_unchanged else {key: content})

    def commit_lists(self, captions: Mapping[str, str], dropped: set[str], *, is_complete: bool) -> None:
        """Writes the export's JSON lists of videos and splits, and deletes the `dropped` clips, in one atomic update.

        Args:
            captions: The caption of each video to list, by its name.
            dropped: The clips or shots to delete, each given by the path of its JSON metadata.
            is_complete: Whether no clip has failed. Changed export settings are saved only then, so that a folder
                with a mix of old and new files still needs `--redo`.
        """
        if not self._is_claimed:
            self.target.commit(dict.fromkeys(dropped))
            if dropped and self.target.results.get(_LISTS, RecordEntry()).files:
                messages.warning(
                    f"{self.target.folder}: its JSON lists name the deleted clips until an export succeeds."
                )
            return

        kept_results = (result for key, result in self.target.results.items() if key not in dropped)
        all_splits = (pair for result in kept_results for pair in result.facts.get("splits", {}).items())
        splits = dict(sorted((name, split) for name, split in all_splits if split))
        contents: dict[str, Content] = {**splits_file(splits)}

        def list_entries(make_entry: Callable[[str, str], dict[str, Any]]) -> Iterator[dict[str, Any]]:
            for name in sorted(captions):
                yield make_entry(name, captions[name]) | ({"split": splits[name]} if name in splits else {})

        for file, make_entry in self.format.lists.items():
            contents[file] = self.target.stage(partial(_write_json_list, list_entries(make_entry)))

        caption_hashes = sorted(config.digest(pair, 8) for pair in captions.items())
        lists = RecordEntry(fingerprint=config.digest([caption_hashes, splits]), files=sorted(contents))
        self.target.commit({**dict.fromkeys(dropped), _LISTS: lists}, contents)
        if self.has_other_settings and is_complete:
            self._commit_settings()

    def _commit_settings(self) -> None:
        self.target.put(SETTINGS, config.digest(self.settings), {SETTINGS: json.dumps(self.settings).encode()})

    def _describe_other_settings(self) -> str | None:
        """Describes the settings of the existing export if they differ from the requested ones, or returns None."""
        target = self.target
        if SETTINGS not in target.results:
            return None
        if files.exists(target.uri(SETTINGS)):
            text = files.read_bytes(target.uri(SETTINGS)).decode(errors="replace")
            return None if text == json.dumps(self.settings) else text[:200]

        # The settings file was deleted, so only its recorded hash can be compared.
        if target.results[SETTINGS].fingerprint in ("", config.digest(self.settings)):
            return None
        has_clips = any(target.is_whole(target.results[key]) for key in self.list_keys())
        return "--format, --size or --shot" if has_clips else None


def splits_file(splits: Mapping[str, str | None]) -> dict[str, bytes]:
    """Encodes `splits.json` as `{file name: content}`. The result is empty if no clip has a split."""
    return {SPLITS: json.dumps(splits, indent=1).encode()} if any(splits.values()) else {}


def _is_file_of(sequence_name: str, file_name: str) -> bool:
    """Returns whether a file, or one of its folders, is named after a sequence."""
    return re.search(rf"(^|/){re.escape(sequence_name)}[./_]", file_name) is not None


def _to_facts(provenance: Provenance, description: Description) -> dict[str, Any]:
    return vars(provenance) | {
        "splits": descriptions.splits(description),
        "summary_hash": descriptions.hash_summary(description),
    }


def _write_json_list(entries: Iterable[dict[str, Any]], file: BinaryIO) -> None:
    """Writes an indented JSON list entry by entry, so that it need not fit into memory."""
    is_empty = True
    for entry in entries:
        file.write(b"[\n " if is_empty else b",\n ")
        file.write(json.dumps(entry, indent=1).replace("\n", "\n ").encode())
        is_empty = False
    file.write(b"[]" if is_empty else b"\n]")
