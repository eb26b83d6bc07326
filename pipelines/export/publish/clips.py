"""`worldreel publish` for clips: tar files that others load without worldreel, with a card and a reader in one file."""

import itertools
import json
from collections import Counter
from collections.abc import Iterator
from operator import itemgetter
from pathlib import Path

import cv2
import numpy as np

from pipelines.curate.kept import ALL_CLIPS, ClipFilter, Row, why_none
from pipelines.engine import journal
from pipelines.export.publish import data_card, hub
from pipelines.export.publish.data_card import Codec, Published
from shared import files, read_member, shards
from shared.clip import AnnotatedClip
from shared.errors import InputError
from shared.labels import visualize
from shared.shards.index import INDEX, SCORE
from shared.shards.kept import read_kept
from shared.shards.members import restate, unseal

CLIPS_PER_SHARD = 256
PREVIEWS = 6
_NAMES = {"json": "worldreel.txt"}
"""The JSON member of clips differs in its fields, which loaders of tables reject. It is published as text."""
_IDENTITY = itemgetter("clip_id", "work_key")


def describe(out: str, dest: str, which: ClipFilter, codec: Codec) -> Published:
    """Counts the clips that `publish` would write, and makes their card. Nothing is written and the hub is not contacted.

    Raises InputError if no clip is left.
    """
    repository = hub.repository(dest, "dataset")
    folder = _staging_folder(out, repository) if repository else dest
    published = Published()
    for row in which.rows(out, published.left_out):
        published.add(row)
    if not published.clips:
        raise InputError(f"{out}: no clip can be published ({why_none(published.left_out)})")
    title = (repository or folder.rstrip("/")).rpartition("/")[2]
    published.card = data_card.write(published, title, repository, codec)
    return published


def publish(
    out: str, dest: str, which: ClipFilter = ALL_CLIPS, *, codec: Codec = "compact", private: bool = False
) -> Published:
    """Writes DEST/shards, DEST/README.md and previews, and uploads them if DEST is `hf://datasets/USER/NAME`.

    An interrupted call resumes when it is repeated. Raises InputError if no clip is left, if DEST holds other clips, or if the
    hub refuses.
    """
    published = describe(out, dest, which, codec)
    repository = hub.repository(dest, "dataset")
    folder = _staging_folder(out, repository) if repository else dest
    if repository:
        hub.create(repository, "dataset", private=private)
    journal.record(files.absolute(out), "published", to=files.absolute(dest))
    for name, labels in published.tables.items():
        rows = which.rows(out, Counter())
        _write_table(out, folder, name, (row for row in rows if data_card.labels(row) == labels), codec)
    if shards.is_committed(files.join(folder, "shards"), f"clips-{len(published.tables) + 1}-000000"):
        raise _other_clips(folder)
    files.write_whole(files.join(folder, "read_member.py"), Path(read_member.__file__).read_bytes())
    if sheet := _previews(folder):
        files.write_whole(files.join(folder, "previews.jpg"), sheet)
    files.write_whole(files.join(folder, "README.md"), published.card.encode())
    if repository:
        hub.upload(folder, repository, "dataset")
    return published


def _write_table(out: str, folder: str, name: str, rows: Iterator[Row], codec: Codec) -> None:
    """Write the shards that are not there yet. Raises InputError if one that is there holds other clips."""
    target = files.join(folder, "shards")
    for number in itertools.count():
        group = list(itertools.islice(rows, CLIPS_PER_SHARD))
        shard = f"{name}-{number:06d}"
        there = []
        if shards.is_committed(target, shard):
            there = shards.read_index(files.join(target, f"{shard}.tar")).to_pylist()
            if list(map(_IDENTITY, there)) != list(map(_IDENTITY, group)):
                raise _other_clips(folder)
        if group and (not there or any(_has_secret(target, row) for row in there)):
            shards.write_shard(target, shard, (_item(out, row, codec) for row in group), names=_NAMES)
        if not group:
            return


def _has_secret(folder: str, row: Row) -> bool:
    """Whether an earlier release published this clip with a signed address."""
    return (
        files.is_web(row["source"]) and unseal(shards.read_members(folder, row, ())["json"])["source"] != row["source"]
    )


def _other_clips(folder: str) -> InputError:
    return InputError(f"{folder}: holds other clips, expected an empty folder or an earlier run of this command")


def _item(out: str, row: Row, codec: Codec) -> tuple[str, dict[str, bytes], Row]:
    folder = shards.folder_of(out)
    if row.keys() & {"kept_frames", "pixels", "doubted_instances"}:
        clip, row = _read_and_measure(folder, row)
        members = shards.encode(clip, shards.Store(codec=codec), truth=row["dataset"])
    else:
        members = shards.read_members(folder, row)
        stated = {name: row[name] or "" for name in ("source", "caption", "licence")}
        members["json"] = restate(members["json"], **stated)  # the index may be corrected, and is read without secrets
        if codec == "plain":
            members = shards.encode(shards.decode(row["clip_id"], members), shards.Store(codec="plain"))
    names = ("clip_id", "source", "caption", "licence", "dataset", "fps", "num_frames", "height", "width")
    facts = {name: row[name] for name in names}
    facts |= {
        "caption_source": row["caption_source"] or "",
        "annotator_licences": list(row["annotator_licences"] or ()),
    }
    members["facts.json"] = json.dumps(facts).encode()
    columns = {name: value for name, value in row.items() if name in INDEX.names or name.startswith(SCORE)}
    return row["clip_id"], members, _without_place(columns)


def _without_place(row: Row) -> Row:
    """An index row without the columns that `write_shard` adds."""
    kept = {
        name: value for name, value in row.items() if name not in ("shard", "parts", "format") and value is not None
    }
    return {**kept, "annotators": dict(row["annotators"] or ())}


def _read_and_measure(folder: str, row: Row) -> tuple[AnnotatedClip, Row]:
    """What is kept of a clip, and its index row. The scores and motion words of labels are measured on these frames."""
    from curate import measure
    from curate.verdicts.stretches import SEPARATOR

    clip, stored = read_kept(folder, row), shards.read_clip(folder, row, ()).scores
    clip = clip.with_(scores={name: value for name, value in stored.items() if SEPARATOR not in name})
    clip = clip.with_(scores=measure.scores(clip))
    columns = {name: row[name] for name in INDEX.names if name in row and name != "things"}
    return clip, columns | shards.motion_columns(clip) | {SCORE + name: value for name, value in clip.scores.items()}


def _previews(folder: str) -> bytes:
    """The middle frame of a few clips with its depth and dynamic pixels, as JPEG. It is empty if no clip has all three."""
    lines = []
    for clip in shards.read_clips(folder, ("rgb", "depth", "motion.dynamic")):
        if clip.depth is None or clip.motion is None:
            continue
        t = slice(clip.shape[0] // 2, clip.shape[0] // 2 + 1)
        depth = visualize.depth(clip.depth.z[t], clip.depth.valid[t])[0]
        dynamic = visualize.marked(clip.rgb[t], clip.motion.dynamic[t])[0]
        line = np.concatenate((clip.rgb[t][0], depth, dynamic), axis=1)
        lines.append(cv2.resize(line, (960, round(line.shape[0] * 960 / line.shape[1])), interpolation=cv2.INTER_AREA))
        if len(lines) == PREVIEWS:
            break
    if not lines:
        return b""
    return cv2.imencode(".jpg", np.concatenate(lines)[..., ::-1], [cv2.IMWRITE_JPEG_QUALITY, 85])[1].tobytes()


def _staging_folder(out: str, repository: str) -> str:
    if files.is_remote(out):
        raise InputError(f"{out}: publish clips in a bucket to a local folder first, and that folder to {repository}")
    return files.join(out, "published", repository.replace("/", "--"))
