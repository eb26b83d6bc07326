"""Reads the exports of earlier releases, which have no record, or fewer facts in it."""

import itertools
import os
from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from typing import Any

from ...shared import config, privacy
from ...shared.errors import InputError
from ...shared.output import Output, PackedFacts, RecordEntry
from ..common.clip_filter import ClipFilter
from ..dataset import journal
from . import descriptions
from .deletion import VideoHashes
from .origin import SourceDataset, has_index
from .provenance import Provenance, Provenances
from .request import ExportRequest

_DESCRIPTIONS_PER_COMMIT = 1000


def adopt_exported(target: Output, key: str, names: Iterable[str], *, marker: str) -> None:
    """Allows the files `names` to be overwritten, if an early release of worldreel wrote this export.

    worldreel overwrites only files that it has logged as its own, and early releases kept no such log. This adds the
    files to the log, under the entry `key`.
    """
    # An old export is recognized by a missing fingerprint in the entry `key` or `marker`.
    if any(name in target.results and not target.results[name].fingerprint for name in (key, marker)):
        entry = target.results.get(key, RecordEntry())
        target.commit({key: RecordEntry(files=sorted({*entry.files, *names}), facts=entry.facts)})


def _anonymize_descriptions(target: Output, keys: Iterable[str]) -> None:
    """Takes the folders and addresses of the videos out of the descriptions that releases up to 0.3.0 wrote.

    This needs no dataset, so it also reaches the clips that the command does not export again.
    """

    def is_outdated(key: str) -> bool:
        facts = target.results[key].facts
        return "dataset" in facts and "is_anonymized" not in facts

    outdated_keys = sorted(filter(is_outdated, keys))
    for start in range(0, len(outdated_keys), _DESCRIPTIONS_PER_COMMIT):
        results = {}
        contents = {}
        for key in outdated_keys[start : start + _DESCRIPTIONS_PER_COMMIT]:
            with suppress(InputError):  # a damaged or edited file is reported when its clip is updated
                description = privacy.anonymize(descriptions.read(target.uri(key)))
                if description["sequences"]:
                    target.check_names([key])
                    results[key] = _as_anonymized(target.results[key], description)
                    contents[key] = descriptions.encode(description)
        target.commit(results, contents)


def _as_anonymized(result: RecordEntry, description: descriptions.Description) -> RecordEntry:
    """Returns the record's entry for an anonymized description. The hash of a video's address changes with it."""
    provenance = Provenance.from_facts(result.facts)
    if provenance.video:
        path_hash = VideoHashes.of(description["sequences"][0]).path
        provenance = replace(provenance, video=list(VideoHashes(*provenance.video)._replace(path=path_hash)))
    provenance = replace(provenance, summary_hash=descriptions.hash_summary(description))
    return replace(result, facts=PackedFacts(vars(provenance)))


def read_provenances(target: Output, keys: set[str], origin: SourceDataset, request: ExportRequest) -> Provenances:
    """Looks up the source dataset and the export options of the clips or shots that are already in an export folder.

    Earlier releases did not store these, so for their exports they are reconstructed as far as possible.
    Call it once, when the folder is locked. Afterwards, the folder and its record have today's format.
    """
    _anonymize_descriptions(target, keys)
    facts = {key: target.results[key].facts for key in keys}
    provenances = Provenances({key: facts[key] for key in keys if "dataset" in facts[key]})
    if old_keys := keys - provenances.keys:
        _reconstruct(provenances, target, old_keys, origin, request)

    for key in (key for key in keys if not facts[key].get("video")):
        provenances[key] = replace(provenances[key], video=list(_read_video(target.uri(key))))
    return provenances


def _reconstruct(
    provenances: Provenances, target: Output, old_keys: set[str], origin: SourceDataset, request: ExportRequest
) -> None:
    """Adds the provenances of the clips or shots whose entries in the record name no dataset."""
    facts = {key: target.results[key].facts for key in old_keys}
    clips_by_choice: dict[str | None, set[str]] = {}
    foreign_choices: set[str | None] = set()
    video_names = set(map(privacy.public_name, origin.sources))
    for key in old_keys:
        description: descriptions.Description = {"sequences": []}
        with suppress(InputError):  # the file is reported when its clip is updated
            description = descriptions.read(target.uri(key))
        clips = descriptions.list_clips(description)
        first_id = key.partition("/")[2].removesuffix(".json")
        provenances[key] = Provenance(
            dataset=[],
            licences={clip["clip_id"]: clip["licence"] for clip in clips} or {first_id: None},
            splits=descriptions.splits(description),
            has_index=all(map(has_index, clips)),
            has_source_frames=descriptions.has_source_frames(description),
            has_motion="motion arrays" in facts[key].get("made_with", ()),
        )
        choice = facts[key].get("choice")
        clips_by_choice.setdefault(choice, set()).update(provenances[key].clip_ids)
        if any(_is_foreign(sequence, origin, video_names) for sequence in description["sequences"]):
            foreign_choices.add(choice)

    # The lists are built from the record, in which the first releases did not name the sequences.
    target.commit(
        {
            key: replace(target.results[key], facts={**facts[key], "splits": provenances[key].splits})
            for key in old_keys
            if "splits" not in facts[key]
        }
    )

    old_events = (event for event in journal.read(origin.folder, "exported") if "format" not in event)
    folder_names = {os.path.basename(event["to"].rstrip("/")) for event in old_events}
    was_exported_here = os.path.basename(target.folder) in folder_names
    identity = origin.identity if was_exported_here else origin.identity[:1]  # otherwise, at most the path is the same

    requests = _recover_filter_hashes(clips_by_choice, foreign_choices, origin, request, was_exported_here)
    for key in old_keys:
        choice = facts[key].get("choice")
        if choice in requests:
            provenances[key] = replace(provenances[key], dataset=identity, request=requests[choice])


def _read_video(description_uri: str) -> VideoHashes:
    """Identifies the video of a clip or shot whose provenance lacks it. Its description has only the video's path."""
    with suppress(InputError, IndexError):  # the description is damaged or missing
        return VideoHashes.of(descriptions.read(description_uri)["sequences"][0])
    return VideoHashes()


def _is_foreign(sequence: dict[str, Any], origin: SourceDataset, video_names: set[str]) -> bool:
    """Returns whether the dataset, whose videos have these public names, lacks a sequence's video and first clip."""
    clip_id = sequence["clips"][0]["clip_id"]
    if clip_id in origin.clip_ids or clip_id in origin.removed_ids or origin.lacks_shard_of([clip_id]):
        return False
    return privacy.public_name(sequence["source"]) not in video_names


def _recover_filter_hashes(
    clips_by_choice: dict[str | None, set[str]],
    foreign_choices: set[str | None],
    origin: SourceDataset,
    request: ExportRequest,
    was_exported_here: bool,
) -> dict[str | None, str]:
    """Works out with which filters, such as `--kept`, an earlier release exported clips from the dataset `origin`.

    Those releases stored only a `choice`: one hash of the dataset's path and the filters together.

    Args:
        clips_by_choice: The IDs of the exported clips, grouped by that old hash.
        foreign_choices: The old hashes of exports with videos that this dataset lacks.
        was_exported_here: Whether the dataset's journal says that such a release exported it to this folder.

    Returns:
        {old hash: hash of the filters alone, or "" if they are unknown}, for the exports of this dataset only.
    """
    filter_hashes: dict[str | None, str] = {}
    for choice, clip_ids in clips_by_choice.items():
        # The hash cannot match if the dataset has moved. If its journal names this folder, assume the same filters.
        if clip_ids & origin.clip_ids or clip_ids & origin.removed_ids:
            if choice is None:
                filter_hashes[choice] = ""
            elif was_exported_here and choice not in foreign_choices:
                filter_hashes[choice] = request.hash_filters() if request.is_for_whole_dataset else ""

        # Try every combination of filters until one gives the stored hash.
        for clip_id, kept, commercial in itertools.product((None, *clip_ids), (False, True), (False, True)):
            if config.digest([origin.out, clip_id, kept, commercial]) == choice:
                filters = ClipFilter(kept=kept, commercial=commercial)
                filter_hashes[choice] = replace(request, clip_id=clip_id, filters=filters).hash_filters()
                break
    return filter_hashes


def read_single_provenance(clip_id: str, result: RecordEntry, origin: SourceDataset) -> Provenance:
    """Looks up the source dataset of a clip that was exported on its own, and which of its data the export used.

    Earlier releases did not store the dataset, so their exports are assumed to come from the dataset `origin`.
    """
    if "dataset" in result.facts:
        return Provenance.from_facts(result.facts)
    inputs = result.facts.get("made_with", ["source video"])
    return Provenance(
        dataset=origin.identity,
        licences={clip_id: None},
        has_index="shard index" in inputs,
        has_source_frames="source video" in inputs,
    )
