"""Helpers for testing datasets whose source videos change: they write videos, read results and simulate crashes."""

import contextlib
import functools
import itertools
import json
import shutil
import tarfile
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import pytest

from worldreel.curate import select
from worldreel.curate.config import CurateRecipe
from worldreel.curate.report import gallery
from worldreel.pipelines.maintain.remove import remove
from worldreel.shared import files, shards
from worldreel.shared.shards import codecs, selection
from worldreel.shared.shards.index import VERSION

_SIZE = 20_000


@functools.cache
def footage(seed: int) -> bytes:
    """Encodes a random video that gives two clips with `quick.recipe`, padded to the same file size for every seed."""
    texture = (
        np.random.default_rng(seed).integers(0, 256, (6, 16, 3), dtype=np.uint8).repeat(8, axis=0).repeat(8, axis=1)
    )
    data = codecs.encode_rgb(np.stack([texture[:, 2 * t : 2 * t + 64] for t in range(10)]), 8.0)
    padding = _SIZE - len(data)
    return data + padding.to_bytes(4, "big") + b"free" + bytes(padding - 8)


def put(folder: Path | str, **seeds: int) -> None:
    """Writes NAME.mp4 for each seed, to a disk or a bucket."""
    for name, seed in seeds.items():
        files.write_whole(files.join(folder, f"{name}.mp4"), footage(seed))


def clips(out: Path | str) -> dict[tuple[str, int], tuple[str, int]]:
    """Returns each clip's ID and pixel sum, by the name of its video and its first frame."""
    stored_clips = list(shards.read_clips(out, ["rgb"]))
    by_place = {(Path(clip.source).stem, int(clip.frames[0])): (clip.id, int(clip.rgb.sum())) for clip in stored_clips}
    assert len(by_place) == len(stored_clips)
    return by_place


def stored_bytes(out: Path) -> dict[str, bytes]:
    """Returns the content of every file in a dataset's `shards` folder, by its name."""
    return {file.name: file.read_bytes() for file in sorted((out / "shards").iterdir())}


def contents(out: Path) -> dict[str, tuple[dict[str, Any], dict[str, bytes]]]:
    """Returns each clip's index row and encoded labels by its ID, for comparing datasets regardless of sharding.

    The clip's location in its tar is left out, and so is its JSON file, which the index row overrides.
    """
    rows = shards.read_index(out).to_pylist()
    placement = ("shard", "parts", VERSION)
    assert len({row["clip_id"] for row in rows}) == len(rows)
    return {
        row["clip_id"]: (
            {name: value for name, value in row.items() if name not in placement},
            shards.read_members(str(out / "shards"), row) | {"json": b""} if row["parts"] else {},
        )
        for row in rows
    }


def curate(out: Path | str, **options: Any) -> None:
    """Writes a selection, without a report."""
    select.curate(str(out), CurateRecipe().changed(**options))


def selected(out: Path | str) -> dict[tuple[str, int], dict[str, Any]]:
    """Returns each clip's curation verdict and pixel sum, by the name of its video and its first frame.

    The pixels are read through the selection table's byte offsets, so stale offsets show.
    """
    table = selection.read_selection(out)
    assert table is not None
    verdicts = {}
    for row in table.to_pylist():
        clip = shards.read_clip(out, row, ["rgb"])
        verdict = {name: row[name] for name in ("keep", "weight", "outcome", "split", "caption")}
        verdicts[Path(row["source"]).stem, int(clip.frames[0])] = verdict | {"pixels": int(clip.rgb.sum())}
    return verdicts


def files_with(text: str, folder: Path) -> set[str]:
    """Returns the files below a folder whose name or content contains `text`, looking inside Parquet tables too."""
    from pyarrow import parquet

    matching_paths = set()
    for path in filter(Path.is_file, folder.rglob("*")):
        content = str(parquet.read_table(path).to_pylist()).encode() if path.suffix == ".parquet" else path.read_bytes()
        if text in path.name or text.encode() in content:
            matching_paths.add(str(path.relative_to(folder)))
    return matching_paths


def ids_in_tars(out: Path) -> set[str]:
    """Returns the IDs of all clips in the tar files, whether or not the index lists them."""
    clip_ids = set()
    for path in (out / "shards").rglob("*.tar"):
        with tarfile.open(path) as tar:
            clip_ids |= {name.partition(".")[0] for name in tar.getnames()}
    return clip_ids


def correct_index(out: Path, name: str, changes: dict[str, dict[str, Any]]) -> None:
    """Changes values in the index of a shard, as `worldreel tools caption` does."""
    with shards.amend(out) as target:
        updates = shards.IndexUpdates(target)
        updates.add(name, changes)
        updates.close()


def flip_bit(dataset: Path, clip_id: str, member: str = "depth.wrz") -> None:
    """Damages a clip. A second call repairs it."""
    (row,) = (row for row in shards.read_index(dataset).to_pylist() if row["clip_id"] == clip_id)
    (part,) = (part for part in row["parts"] if part["name"] == member)
    tar = dataset / "shards" / row["shard"]
    data = bytearray(tar.read_bytes())
    data[part["offset"] + part["size"] // 2] ^= 1
    tar.write_bytes(data)


def cards(out: Path | str, recipe: CurateRecipe) -> list[gallery.Card]:
    """Returns the cards of a curated dataset's gallery."""
    with selection.write(out) as target:
        return gallery.build_cards(target, recipe)


def as_earlier_release(out: Path) -> None:
    """Converts a dataset to an earlier release's format, without `.worldreel` and the fingerprints of its videos."""
    for path in (out / "manifest").glob("*.jsonl"):
        lines = [json.loads(line) for line in path.read_text().splitlines()]
        path.write_text("".join(json.dumps({k: v for k, v in line.items() if k != "stamp"}) + "\n" for line in lines))
    for path in (out / "shards").glob("*.parquet"):
        ids = shards.read_index(path.with_suffix(".tar"))["clip_id"].to_pylist()
        path.write_bytes(
            shards.edit_index(path.parent, path.stem, {clip_id: {"source_sha256": None} for clip_id in ids})
        )
    shutil.rmtree(out / ".worldreel")


class Killed(KeyboardInterrupt):
    pass


@contextlib.contextmanager
def before_each_change(action: Callable[[str], object]) -> Iterator[None]:
    """Within the block, calls `action` with each URI that `files` is about to write, move or remove, except locks."""

    def watched(function: Any) -> Any:
        def call(uri: Any, *arguments: Any, **options: Any) -> Any:
            if "/lock" not in str(uri):  # a process that is gone holds no lock
                action(str(uri))
            return function(uri, *arguments, **options)

        return call

    functions = {name: watched(getattr(files, name)) for name in ("write_whole", "move", "remove", "remove_folder")}
    with patch.multiple(files, **functions), patch.multiple(files.writing, **functions):
        yield


@contextlib.contextmanager
def killed_after(changes: int) -> Iterator[list[bool]]:
    """Simulates a crash after `changes` file writes, moves or removals, by interrupting every later one.

    Yields a list that stays empty if nothing was interrupted.
    """
    attempts = itertools.count()
    kills = []

    def kill_if_due(_: str) -> None:
        if next(attempts) >= changes:
            kills.append(True)
            raise Killed

    with before_each_change(kill_if_due), contextlib.suppress(Killed):
        yield kills


def remove_until_logged(out: Path, *names: Path | str) -> None:
    """Runs the first `worldreel remove` on a dataset, and kills it as soon as it has written removed.jsonl."""

    def kill_if_logged(_: str) -> None:
        if (out / "removed.jsonl").exists():
            raise Killed

    with before_each_change(kill_if_logged), pytest.raises(Killed):
        remove(str(out), list(map(str, names)))
