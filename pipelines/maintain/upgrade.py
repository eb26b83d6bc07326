"""Migrates dataset folders that earlier releases wrote."""

import itertools
import json
from dataclasses import replace
from pathlib import Path
from typing import Any

from ...shared import files
from ...shared.output import Output, RecordEntry
from ...shared.output.record import FolderRecord
from ...shared.shards.current import EDIT_PLAN, result_of
from ..dataset import journal, manifest, tars
from ..dataset.manifest import LabelingSetup
from ..sources.lists import Entry
from ..upgrade import finished_batches, plan_files
from . import removed
from .edit import DatasetEdit
from .stored import DatasetContents

_UNUSED = "unused"
"""The key under which files that only earlier releases needed are taken over, to be deleted."""


def is_upgraded(state: FolderRecord) -> bool:
    """Tells whether a dataset's record lists its shards, and no edit of an earlier release waits to be finished."""
    return tars.RUN in state.results and not files.exists(files.join(state.folder, "shards", EDIT_PLAN))


def upgrade_dataset(target: Output) -> None:
    """Migrates a dataset folder from an earlier release to today's layout, and finishes its interrupted edits."""
    if tars.RUN not in target.results:
        if files.exists(target.uri("recipe.yaml")):
            _migrate_first_release(target.folder)
        _register_legacy_shards(target)
    target.commit({_UNUSED: None})

    plan = target.uri("shards", EDIT_PLAN)
    if files.exists(plan):
        _finish_edit(target, json.loads(files.read_bytes(plan)))
        files.remove_folder(plan.rpartition("/")[0])


def _register_legacy_shards(target: Output) -> None:
    """Upgrades a dataset from an earlier release by recording its shards in the log that tells readers what to read.

    It also removes obsolete files and two kinds of duplicates: one of the two lists of videos kept during
    relabeling, and the second entry of a changed video.
    """
    dataset_folder = target.folder
    folder = target.uri("shards")
    runs = manifest.read_setups(target.folder)
    if not runs:
        return

    # Move the shards that an interrupted edit had rewritten into place.
    edited = files.join(folder, EDIT_PLAN.partition("/")[0])
    for name in sorted(files.sizes(edited), reverse=True):
        if name != "plan.json" and files.exists(files.join(edited, f"{name.partition('.')[0]}.parquet")):
            files.move(files.join(edited, name), files.join(folder, name))  # a tar before its index

    started_runs = [event["run"] for event in journal.read(dataset_folder, "run") if event.get("run") in runs] or [
        *runs
    ]
    first_run = started_runs[0]
    last_run = next((name for name in runs if name not in started_runs), started_runs[-1])
    names = [name for name in files.sizes(folder) if tars.NAME.fullmatch(name.rpartition(".")[0])]
    stems = [name.removesuffix(".parquet") for name in names if name.endswith(".parquet")]
    indexed = set(map(tars.tar_key, stems))
    stems += [
        name.removesuffix(".tar") for name in names if name.endswith(".tar") and tars.tar_key(name) not in indexed
    ]
    unused_files = [
        f"shards/{name}" for name in set(names) - {f"{stem}.{end}" for stem in stems for end in ("tar", "parquet")}
    ]

    # During a `--redo`, only the shards of the first run are current.
    results = {tars.batch_key(name): RecordEntry() for name in finished_batches(names)}
    for stem in stems:
        result = target.results.get(tars.tar_key(stem), result_of(stem, ""))
        results[tars.tar_key(stem)] = replace(result, is_current=len(runs) == 1 or stem.startswith(first_run))

    # Keep the manifest that has the most files.
    kept_run = max(runs, key=lambda name: (len(manifest.list_files(dataset_folder, name)), name == last_run))
    contents = {}
    outdated_keys = set[str]()
    for uri in manifest.list_files(dataset_folder):
        name = uri.removeprefix(f"{dataset_folder}/")
        if not name.startswith(f"manifest/{kept_run}"):
            unused_files.append(name)
            continue
        videos = list(manifest.read(uri))
        outdated_keys |= {entry.key for _, entry in videos if entry.stamp.endswith(" outdated")}
        if kept_run != first_run:
            contents[name] = manifest.encode(runs[first_run], videos)

    target.commit(
        {**results, _UNUSED: RecordEntry(files=unused_files), tars.RUN: tars.run_result(runs[last_run])}, contents
    )
    target.commit({_UNUSED: None})
    if outdated_keys:
        _drop_successors(target, outdated_keys)


def _drop_successors(target: Output, keys: set[str]) -> None:
    """Removes duplicates from an old dataset's list of videos, where earlier releases listed a changed video twice.

    `keys` identifies those videos. Each keeps its older entry and clips, so the next scan of the source detects the
    change again.
    """
    stored = DatasetContents(target)
    edit = DatasetEdit(stored)
    for video in stored.videos():
        if video.entry.key in keys and not video.entry.stamp.endswith(" outdated"):
            edit.drop_video(video)
    edit.apply()


def _finish_edit(target: Output, content: dict[str, Any]) -> None:
    """Completes a removal of clips or a metadata update that was interrupted under an older version of worldreel.

    `content` is the parsed `plan.json`, in which that version saved the intended changes.
    """
    if content["removals"]:
        removed.add(target.folder, map(removed.Removal.from_json, content["removals"]))

    stored = DatasetContents(target)
    edit = DatasetEdit(stored)
    plans = {int(number): plan for number, plan in content["shards"].items()}
    for batch, videos in itertools.groupby(stored.videos(), key=lambda video: video.batch):
        plan = plans.get(batch)
        if plan is not None:
            edit.batches[batch] = [Entry(**entry) for entry in plan["entries"]]
            for tar in stored.by_batch[batch]:
                edit.drop_rows({"tar": tar, "clip_id": clip_id} for clip_id in plan["dropped"])
                for clip_id, columns in plan["columns"].items():
                    edit.correct([{"tar": tar, "clip_id": clip_id}], columns)
            for video in videos:
                edit.drop_clips(video, [{"clip_id": clip_id} for clip_id in plan["dropped"]])
    edit.apply()


def _migrate_first_release(dataset_folder: str) -> None:
    """Migrates a dataset from the first release: its list of videos (`plan/`) and its unpacked clips (`spool/`)."""
    for uri in plan_files(dataset_folder):
        header, *videos = map(json.loads, files.read_bytes(uri).splitlines())
        run = LabelingSetup(name=header["run"], source=header["source"], recipe=header["knobs"])
        content = manifest.encode(run, ((row.pop("block"), Entry(**row)) for row in videos))
        files.write_whole(files.join(dataset_folder, "manifest", uri.rpartition("/")[2]), content)
        files.remove(uri)
    files.remove_empty(files.join(dataset_folder, "plan"), up_to=dataset_folder)

    spool = Path(dataset_folder, "spool")
    if spool.is_dir():
        for cut in spool.glob("*/*.cut.json"):
            cut.unlink()  # this list of clips is outdated; the clips themselves are found by their IDs
        spool.rename(Path(dataset_folder, "artifacts"))
