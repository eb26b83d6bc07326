"""`worldreel publish` for clips: tar files that others load without worldreel, with a card and a reader in one file."""

import itertools
import json
import re
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

import cv2
import numpy as np

from ....shared import config, files, output, read_member, scale, shards
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.labels import visualize
from ....shared.labels.weights import NO_EXCLUSIONS
from ....shared.output import Output, Result, kinds
from ....shared.shards import absent, current
from ....shared.shards.index import INDEX, SCORE
from ....shared.shards.kept import kept_exclusions, longest_kept_range, read_kept
from ....shared.shards.members import PUBLISHED_FACTS, PUBLISHED_NAMES, seal, unseal
from ...curate.kept import ALL_CLIPS, ClipFilter, Row, why_none
from ...engine import journal
from .. import upgrade
from ..origin import Origin, has_index
from ..provenance import ABSENT_SELECTION, ABSENT_SHARD, OTHER_DATASET
from ..report import REDO_ADVICE
from ..request import NoClipPasses
from ..withdrawal import withdraw_on_refusal
from . import hub
from .data_card import PREVIEWS, READER, Codec, Published

CLIPS_PER_SHARD = 256
_VERSION = 2
"""A part of each shard's fingerprint. `datasets` needs the same facts in all shards, so raise it if one is added."""
_VERBATIM = ("clip_id", "caption", "licence", "embedding", "shard", "parts")
"""The fields of a clip that are published unchanged, even if they look like paths."""
_FOLDERS = re.compile(r"""(?:file://|(?<![^\s(='":]))/(?=[^\s/])(?:[^(),]*/)?""")
"""Matches the folders of an absolute path within a text, such as the name of a model that was loaded from a disk."""


def describe(out: str, dest: str, which: ClipFilter, codec: Codec) -> Published:
    """Counts the clips that `publish` would write, and makes their card. Nothing is written and the hub is not contacted.

    Raises InputError if no clip is left, or if DEST is a folder of another kind.
    """
    origin = Origin(out)
    published = Published(dest=dest, codec=codec)
    output.check(_local_folder(out, dest), kinds.PUBLICATION, inputs=[origin.folder])
    for _ in _plan_shards(origin, which, published):
        pass
    return published


def publish(
    out: str,
    dest: str,
    which: ClipFilter = ALL_CLIPS,
    *,
    codec: Codec = "compact",
    private: bool = False,
    redo: bool = False,
) -> Published:
    """Writes or updates DEST/shards, the card and the previews, and uploads them if DEST is `hf://datasets/USER/NAME`.

    New shards replace the old ones in one commit, together with the card. An interrupted call resumes when it is repeated.
    `redo` also replaces clips that came from another dataset, or from files that the dataset now lacks.
    Raises InputError if no clip is left, if DEST holds other clips or a README.md of the user's, or if the hub refuses.
    """
    origin = Origin(out)
    published = Published(dest=dest, codec=codec)
    with withdraw_on_refusal(origin, _local_folder(out, dest), kinds.PUBLICATION):
        _write(origin, which, published, private=private, redo=redo)
    return published


def _write(origin: Origin, which: ClipFilter, published: Published, *, private: bool, redo: bool) -> None:
    """Writes and uploads the files of `publish`, and counts their clips in `published`."""
    out = origin.out
    dest = published.dest
    folder = _local_folder(out, dest)
    repository = hub.repository(dest, "dataset")
    planned = _plan_shards(origin, which, published)
    planned = itertools.chain([next(planned)], planned)  # refuses before anything is made if no clip is left
    if repository:
        hub.create(repository, "dataset", private=private)
    with output.write(folder, kinds.PUBLICATION, inputs=[origin.folder]) as target:
        upgrade.check_card(target, hub.CARD)
        target.check_names([hub.CARD, READER, PREVIEWS])
        if not redo:
            if not repository:
                _check_same_clips(target, origin)
                _check_same_labels(target, origin)
            _check_inputs(target, origin)

        journal.record(files.absolute(out), "published", to=files.absolute(dest))
        results: dict[str, Result | None] = dict.fromkeys(target.results)
        for stem, rows in planned:
            key = _write_shard(target, origin, stem, rows, published.codec)
            results[key] = replace(target.results[key], is_current=True)
        card = hub.seal(published.card) if repository else published.card.encode()
        contents = {hub.CARD: card, READER: Path(read_member.__file__).read_bytes()}
        if published.previewed:
            contents[PREVIEWS] = _previews(origin, published.previewed)
        fingerprint = config.digest([content.hex() for content in contents.values()])
        results["card"] = Result(fingerprint=fingerprint, files=sorted(contents), facts={"dataset": origin.identity})
        target.commit(results, {} if target.is_up_to_date("card", fingerprint) else contents)
        if repository:
            hub.upload(folder, repository, "dataset")


def _plan_shards(origin: Origin, which: ClipFilter, published: Published) -> Iterator[tuple[str, list[Row]]]:
    """Yields the stem of each shard with its index rows, and counts them in `published`. Raises InputError if there are none."""
    waiting = defaultdict[str, list[Row]](list)
    numbers = Counter[str]()
    for row in map(origin.with_split, which.rows(origin.out, published.left_out)):
        prefix = published.add(row := _without_paths(row))
        waiting[stem := f"{prefix}-{numbers[prefix] // CLIPS_PER_SHARD:06d}"].append(row)
        numbers[prefix] += 1
        if len(waiting[stem]) == CLIPS_PER_SHARD:
            yield stem, waiting.pop(stem)
    if not published.clips:
        raise NoClipPasses(f"{origin.out}: no clip can be published ({why_none(published.left_out)})")
    yield from waiting.items()


def _write_shard(target: Output, origin: Origin, stem: str, rows: list[Row], codec: Codec) -> str:
    """Writes a shard unless it is up to date, and returns its key. Readers ignore a new shard until the last commit."""
    fingerprint = origin.fingerprint(rows, codec, _VERSION)
    name = f"{stem}.{fingerprint[:8]}"
    before = target.results.get(key := f"shards/{name}", Result(is_current=False))
    if current.version(before) != fingerprint or not target.is_whole(before):
        target.reserve(current.files_of(name))
        items = (_item(origin.shards, row, codec) for row in rows)
        shards.write_shard(target.uri("shards"), name, items, names=PUBLISHED_NAMES)
        result = current.result_of(name, fingerprint, is_current=before.is_current)
        target.commit({key: result})
    return key


def _check_same_clips(target: Output, origin: Origin) -> None:
    """Raises InputError if an update would delete clips of unrelated videos, or clips whose shards are missing.

    A video is known by its clips, its content or its path, since `--redo`, a change and a move each alter some of them.
    """

    def marks(uri: str) -> Iterator[str]:
        for table in shards.iter_index(uri, ["clip_id", "source", "source_sha256"]):
            yield from (value for row in table.to_pylist() for value in _without_paths(row).values() if value)

    out = origin.out
    there = {each for tar in _list_tars(target) for each in marks(tar)}
    if there and there.isdisjoint(origin.removed_ids) and there.isdisjoint(marks(out)):
        raise InputError(
            f"{target.folder}: holds other clips, which do not come from {out}; choose another folder, {REDO_ADVICE}"
        )
    if absent.is_partial(out) and not there.issubset(marks(out)):
        advice = "fetch its absent shards, or choose another folder"
        raise InputError(
            f"{target.folder}: holds clips that the partial copy {out} lacks, and publishing would delete them; "
            f"{advice}"
        )


def _check_same_labels(target: Output, origin: Origin) -> None:
    """Raises InputError if another dataset was published here, with labels that this dataset does not have."""
    publisher = target.results.get("card", Result()).facts.get("dataset")  # earlier releases did not record it
    if publisher is None or origin.has_identity(publisher):
        return

    def read_label_keys(uri: str) -> Iterator[tuple[str, str]]:
        for table in shards.iter_index(uri, ["clip_id", "work_key"]):
            for row in table.to_pylist():
                if row["clip_id"] not in origin.removed_ids:
                    yield row["clip_id"], (row["work_key"] or "").partition(":")[0]  # `--kept` appends its exclusions

    published_keys = {key for tar in _list_tars(target) for key in read_label_keys(tar)}
    if not published_keys.issubset(read_label_keys(origin.out)):
        raise InputError(f"{target.folder}: was not updated, because {OTHER_DATASET}, {REDO_ADVICE}.")


def _check_inputs(target: Output, origin: Origin) -> None:
    """Raises InputError if a clip was published with a selection or an index that the dataset now lacks."""

    def read_rows(uris: Iterable[str]) -> Iterator[Row]:
        columns = ["clip_id", "source", "split", "annotator_licences"]
        return (row for uri in uris for table in shards.iter_index(uri, columns) for row in table.to_pylist())

    published = {row["clip_id"]: (has_index(row), bool(row.get("split"))) for row in read_rows(_list_tars(target))}
    if not published:
        return
    for row in map(origin.with_split, read_rows([origin.out])):
        had_index, had_split = published.get(row["clip_id"], (False, False))
        if had_index and not has_index(row):
            raise InputError(f"{target.folder}: was not updated, because {ABSENT_SHARD}, {REDO_ADVICE}.")
        if had_split and not row["split"] and origin.lacks_selection:
            raise InputError(f"{target.folder}: was not updated, because {ABSENT_SELECTION}, {REDO_ADVICE}.")


def _list_tars(target: Output) -> list[str]:
    """The URIs of the published tars that have their index."""
    names = (current.name_of(result) for result in target.results.values() if target.is_whole(result))
    return [target.uri("shards", f"{name}.tar") for name in names if name]


def _item(folder: str, row: Row, codec: Codec) -> tuple[str, dict[str, bytes], Row]:
    """The ID, the members and the index row of a published clip."""
    if longest_kept_range(row) or kept_exclusions(row) != NO_EXCLUSIONS:
        clip, row = _read_and_measure(folder, row)
        members = shards.encode(clip, shards.Store(codec=codec), truth=row["dataset"])
    else:
        members = shards.read_members(folder, row)
        if any(name.endswith(".wrz" if codec == "plain" else ".npy") for name in members):
            clip = shards.decode(row["clip_id"], members)
            members = shards.encode(clip, shards.Store(codec=codec), truth=row["dataset"])
    stated = {name: row[name] or "" for name in ("source", "caption", "caption_source", "licence")}
    members["json"] = seal(_without_paths(unseal(members["json"]) | stated))  # the index has the corrections
    facts = {name: row[name] for name in ("clip_id", "dataset", "fps", "num_frames", "height", "width")}
    facts |= {"annotator_licences": list(row["annotator_licences"] or ()), "split": row["split"] or "train"}
    facts["scale_source"] = scale.source_of_row(row)
    members[PUBLISHED_FACTS] = json.dumps(facts | stated).encode()
    columns = {name: value for name, value in row.items() if name in INDEX.names or name.startswith(SCORE)}
    return row["clip_id"], members, {name: value for name, value in columns.items() if value is not None}


def _without_paths(facts: Row) -> Row:
    """The index row or the JSON member of a clip without the folders of this machine, which often hold the user's name.

    A hash takes the place of the source's folder, so that videos of the same name stay apart.
    """

    def shorten(value: Any) -> Any:
        if isinstance(value, dict):
            return {name: shorten(each) for name, each in value.items()}
        if isinstance(value, list | tuple):
            return type(value)(map(shorten, value))
        return public if value == source else _FOLDERS.sub("", value) if isinstance(value, str) else value

    source = public = facts["source"]
    if _FOLDERS.search(source) and not files.is_remote(source):
        folder, _, name = source.rstrip("/").rpartition("/")
        public = f"{config.digest(folder, 4)}/{name}"
    return facts | {name: shorten(value) for name, value in facts.items() if name not in _VERBATIM}


def _read_and_measure(folder: str, row: Row) -> tuple[AnnotatedClip, Row]:
    """What is kept of a clip, and its index row. The scores and motion words of labels are measured on these frames."""
    from ....curate import measure
    from ....curate.frame_ranges import SEPARATOR

    clip = read_kept(folder, row)
    stored = shards.read_clip(folder, row, ()).scores
    clip = clip.with_(scores={name: value for name, value in stored.items() if SEPARATOR not in name})
    clip = clip.with_(scores=measure.scores(clip))
    columns = {name: row[name] for name in INDEX.names if name in row and name != "things"}
    return clip, columns | shards.motion_columns(clip) | {SCORE + name: value for name, value in clip.scores.items()}


def _previews(origin: Origin, rows: list[Row]) -> bytes:
    """The middle frame of each clip with its depth and dynamic pixels, as one JPEG."""
    lines = []
    for row in rows:
        clip = read_kept(origin.shards, row, ("rgb", "depth", "motion.dynamic"))
        assert clip.depth and clip.motion  # noqa: PT018
        t = slice(clip.shape[0] // 2, clip.shape[0] // 2 + 1)
        depth = visualize.depth(clip.depth.z[t], clip.depth.valid[t])[0]
        dynamic = visualize.marked(clip.rgb[t], clip.motion.dynamic[t])[0]
        line = np.concatenate((clip.rgb[t][0], depth, dynamic), axis=1)
        lines.append(cv2.resize(line, (960, round(line.shape[0] * 960 / line.shape[1])), interpolation=cv2.INTER_AREA))
    return cv2.imencode(".jpg", np.concatenate(lines)[..., ::-1], [cv2.IMWRITE_JPEG_QUALITY, 85])[1].tobytes()


def _local_folder(out: str, dest: str) -> str:
    """The folder that is written: DEST itself, or one in the dataset from which the hub gets its files."""
    if (repository := hub.repository(dest, "dataset")) is None:
        return dest
    if files.is_remote(out):
        raise InputError(
            f"{out}: a bucket cannot be uploaded directly. Publish it to a local folder first, "
            f"and then publish that folder to {repository}."
        )
    if absent.is_partial(out):
        advice = "fetch its absent files, or publish it to a local folder first"
        raise InputError(
            f"{out}: is a partial copy, so publishing it would replace all clips of {repository}; {advice}"
        )
    return files.join(out, "published", repository.replace("/", "--"))
