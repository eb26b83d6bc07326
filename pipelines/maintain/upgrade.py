"""Enters a dataset that an earlier release started into the record, and finishes the changes that were under way in it."""

import itertools
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from ...shared import files
from ...shared.output import Output, RecordEntry
from ...shared.shards.current import EDIT_PLAN, result_of
from ..engine import journal, manifest, tars
from ..engine.manifest import LabelingSetup
from ..sources.lists import Entry
from ..upgrade import finished_batches, plan_files
from . import removed
from .edit import Edit
from .stored import DatasetContents

_UNUSED = "unused"
"""The key under which files that only earlier releases needed are taken over, to be deleted."""


def upgrade_run(target: Output) -> None:
    """Enters what an earlier release left in the dataset into the record, and ends the replacements that it had started."""
    if tars.RUN not in target.results:
        if files.exists(target.uri("recipe.yaml")):
            _write_manifest(target.folder)
        _record_tars(target)
    target.commit({_UNUSED: None})
    if files.exists(plan := target.uri("shards", EDIT_PLAN)):
        _finish_edit(target, json.loads(files.read_bytes(plan)))
        files.remove_folder(plan.rpartition("/")[0])


def _record_tars(target: Output) -> None:
    """Commits the tars and the finished batches. A `--redo` had two manifests, and a changed video had two entries."""
    out = target.folder
    folder = target.uri("shards")
    runs = manifest.runs(target.folder)
    if not runs:
        return
    for name in sorted(files.sizes(edited := files.join(folder, EDIT_PLAN.partition("/")[0])), reverse=True):
        if name != "plan.json" and files.exists(files.join(edited, f"{name.partition('.')[0]}.parquet")):
            files.move(files.join(edited, name), files.join(folder, name))  # a tar before its index
    started = [event["run"] for event in journal.read(out, "run") if event.get("run") in runs] or [*runs]
    first, last = started[0], next((name for name in runs if name not in started), started[-1])
    names = [name for name in files.sizes(folder) if tars.NAME.fullmatch(name.rpartition(".")[0])]
    stems = [name.removesuffix(".parquet") for name in names if name.endswith(".parquet")]
    indexed = set(map(tars.tar_key, stems))
    stems += [
        name.removesuffix(".tar") for name in names if name.endswith(".tar") and tars.tar_key(name) not in indexed
    ]
    unused = [
        f"shards/{name}" for name in set(names) - {f"{stem}.{end}" for stem in stems for end in ("tar", "parquet")}
    ]
    results = {tars.batch_key(name): RecordEntry() for name in finished_batches(names)}
    for stem in stems:
        result = target.results.get(tars.tar_key(stem), result_of(stem, ""))
        results[tars.tar_key(stem)] = replace(result, is_current=len(runs) == 1 or stem.startswith(first))
    kept = max(runs, key=lambda name: (len(manifest.list_files(out, name)), name == last))
    contents = {}
    outdated = set[str]()
    for uri in manifest.list_files(out):
        if not (name := uri.removeprefix(f"{out}/")).startswith(f"manifest/{kept}"):
            unused.append(name)
            continue
        videos = list(manifest.read(uri))
        outdated |= {entry.key for _, entry in videos if entry.stamp.endswith(" outdated")}
        if kept != first:
            contents[name] = manifest.encode(runs[first], videos)
    target.commit({**results, _UNUSED: RecordEntry(files=unused), tars.RUN: tars.run_result(runs[last])}, contents)
    target.commit({_UNUSED: None})
    if outdated:
        _drop_successors(target, outdated)


def _drop_successors(target: Output, keys: set[str]) -> None:
    """Leaves each of these changed videos with its old clips, so that the change is noticed again."""
    edit = Edit(stored := DatasetContents(target))
    for video in (video for video in stored.videos() if video.entry.key in keys):
        if not video.entry.stamp.endswith(" outdated"):
            edit.drop_video(video)
    edit.apply()


def _finish_edit(target: Output, content: dict[str, Any]) -> None:
    """Carries out the plan of a removal or a correction that was interrupted."""
    if content["removals"]:
        removed.add(target.folder, map(removed.Removal.from_json, content["removals"]))
    edit = Edit(stored := DatasetContents(target))
    plans = {int(number): plan for number, plan in content["shards"].items()}
    for batch, videos in itertools.groupby(stored.videos(), key=lambda video: video.batch):
        if (plan := plans.get(batch)) is not None:
            edit.batches[batch] = [Entry(**entry) for entry in plan["entries"]]
            for tar in stored.by_batch[batch]:
                edit.drop_rows({"tar": tar, "clip_id": clip_id} for clip_id in plan["dropped"])
                for clip_id, columns in plan["columns"].items():
                    edit.correct([{"tar": tar, "clip_id": clip_id}], columns)
            for video in videos:
                edit.drop_clips(video, [{"clip_id": clip_id} for clip_id in plan["dropped"]])
    edit.apply()


def _write_manifest(out: str) -> None:
    """Writes the first release's plan as a manifest, and keeps the clips that wait for their shard."""
    for uri in plan_files(out):
        header, *videos = map(json.loads, files.read_bytes(uri).splitlines())
        run = LabelingSetup(name=header["run"], source=header["source"], recipe=header["knobs"])
        content = manifest.encode(run, ((row.pop("block"), Entry(**row)) for row in videos))
        files.write_whole(files.join(out, "manifest", uri.rpartition("/")[2]), content)
        files.remove(uri)
    files.remove_empty(files.join(out, "plan"), up_to=out)
    spool = Path(out, "spool")
    if spool.is_dir():
        for cut in spool.glob("*/*.cut.json"):
            cut.unlink()  # another list of clips than today's; the clips themselves are found by their ids
        spool.rename(Path(out, "artifacts"))
