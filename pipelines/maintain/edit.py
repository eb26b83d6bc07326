"""Changes the videos and clips that a run has stored, so that it can be killed at any point.

All changes are first written down as a plan, whose steps can be repeated. `annotate` and `remove` begin by finishing a plan that
they find, and readers refuse the shards until then.
"""

import contextlib
import json
from collections import defaultdict
from collections.abc import Collection, Iterable
from dataclasses import asdict, dataclass, field
from typing import Any

from pipelines.engine import manifest, packing
from pipelines.engine.progress import Progress
from pipelines.engine.shard import failure_files, video_key
from pipelines.maintain import removed
from pipelines.maintain.removed import Removal
from pipelines.maintain.stored import Recorded, Stored
from pipelines.sources import Entry
from shared import files, shards
from shared.errors import InputError
from shared.shards import current, selection


@dataclass(kw_only=True)
class _ShardPlan:
    """What happens to the shards with one number. Clips are named by ID, because the steps change everything else."""

    entries: list[dict[str, Any]] = field(default_factory=list)
    """All of its videos afterwards."""
    columns: dict[str, dict[str, Any]] = field(default_factory=dict)
    """New values for its rows, by clip."""
    dropped: list[str] = field(default_factory=list)
    indexes: list[str] = field(default_factory=list)
    """The names of its committed files, without their suffix."""
    cut_again: dict[str, str] = field(default_factory=dict)
    """The videos whose lists of clips and failed attempts are forgotten: the URI by the key."""


class Edit:
    """Collects changes; `apply` makes them."""

    def __init__(self, stored: Stored) -> None:
        self._stored = stored
        self._shards: dict[int, _ShardPlan] = defaultdict(_ShardPlan)
        self._entries: dict[tuple[int, str], Entry | None] = {}
        """What becomes of a video, by its shard and its key."""
        self._removals: list[Removal] = []

    def update(self, video: Recorded, now: Entry) -> None:
        """Gives a video another place, stamp, caption, licence or scores. Its clips stay."""
        before, plan, stored = video.entry, self._shards[video.shard], self._stored
        self._entries[video.shard, before.key] = now
        columns: dict[str, Any] = {}
        if now.stated != before.stated:  # a score that the source no longer has becomes null
            columns = dict.fromkeys(before.stated) | now.stated
        if now.uri != before.uri or (before.known_as and not before.stamp):
            columns |= {"source": files.printable(now.uri), "source_sha256": stored.sha256(video)}
        if columns:
            plan.columns |= {row["clip_id"]: columns for row in stored.rows(video)}
        if not stored.is_committed(video.shard) and now.stamp != before.stamp and not stored.sha256(video):
            self._cut_again(video)  # it may be another video than the one that was tried
        if now.uri != before.uri:
            self._cut_again(video)

    def drop_video(self, video: Recorded) -> None:
        """Takes a video out of the manifest, with all its clips."""
        self._entries[video.shard, video.entry.key] = None
        self.drop_clips(video, [row["clip_id"] for row in self._stored.rows(video)])

    def drop_clips(self, video: Recorded, clip_ids: Iterable[str]) -> None:
        self._shards[video.shard].dropped += clip_ids
        self._cut_again(video)

    def remember(self, removal: Removal) -> None:
        """Records that something was removed for good."""
        self._removals.append(removal)

    def apply(self) -> None:
        if not self._shards and not self._removals:
            return
        for video in self._stored.videos():
            entry = self._entries.get((video.shard, video.entry.key), video.entry)
            if video.shard in self._shards and entry is not None:
                self._shards[video.shard].entries.append(entry.to_json())
        for number, plan in self._shards.items():
            plan.indexes = [_stem(index) for index in self._stored.indexes(number)]
        content = {
            "shards": {number: vars(plan) for number, plan in self._shards.items()},
            "removals": [asdict(removal) for removal in self._removals],
        }
        files.write_whole(files.join(self._stored.shards, current.EDIT_PLAN), json.dumps(content).encode())
        finish(self._stored.out)

    def _cut_again(self, video: Recorded) -> None:
        self._shards[video.shard].cut_again[video_key(video.entry)] = files.printable(video.entry.uri)


def finish(out: str) -> None:
    """Carries out the plan in OUT, if there is one. Call it with OUT locked."""
    uri = files.join(out, "shards", current.EDIT_PLAN)
    if not files.exists(uri):
        return
    content = json.loads(files.read_bytes(uri))
    plans = {int(number): _ShardPlan(**plan) for number, plan in content["shards"].items()}
    if content["removals"]:
        removed.add(out, map(Removal.from_json, content["removals"]))
    dropped = {clip_id for plan in plans.values() for clip_id in plan.dropped}
    if dropped:  # first, so that no training draws them while the tars are rewritten
        _remove_previews(out, dropped)
        selection.drop_clips(out, dropped)
    stored, staging = Stored(out), uri.rpartition("/")[0]
    files_by_shard = _files_by_shard(stored.shards)
    for number, plan in plans.items():
        for folder in stored.artifact_folders(number):
            _edit_artifacts(folder, plan)
        for name in stored.names(number):
            _forget_failures(files.join(out, "failures", name), plan.cut_again.values())
            _remove_unused(files_by_shard[name], plan.indexes if plan.entries else ())
            if not plan.entries:
                files.remove(packing.open_marker(stored.shards, name))
        for name in plan.indexes if plan.entries else ():
            _edit_shard(stored.shards, staging, name, plan)
    if rewritten := [name for plan in plans.values() if plan.dropped and plan.entries for name in plan.indexes]:
        selection.update_parts(out, {f"{name}.tar": _read_parts(stored.shards, name) for name in rewritten})
    _edit_manifest(out, plans)
    files.sweep(stored.shards)
    files.remove_folder(staging)


def count_again(out: str) -> Progress:
    """Corrects the counts that `status` shows of a complete run."""
    stored = Stored(out)
    progress = stored.count("")
    progress.videos, progress.shards, progress.complete = sum(1 for _ in stored.videos()), len(stored.committed), True
    progress.write(out)
    return progress


def _edit_shard(folder: str, staging: str, name: str, plan: _ShardPlan) -> None:
    """Edits one committed tar and its index. A new tar is written aside first, and its index is moved last."""
    tar, index = f"{name}.tar", f"{name}.parquet"
    if plan.dropped and not files.exists(files.join(staging, index)):
        rows = shards.read_index(files.join(folder, tar)).to_pylist()
        dropped = set(plan.dropped)
        if len(kept := [row for row in rows if row["clip_id"] not in dropped]) < len(rows):
            clips = ((row["clip_id"], shards.read_members(folder, row) if row["parts"] else {}, row) for row in kept)
            shards.write_shard(staging, name, clips)
    if plan.dropped and files.exists(files.join(staging, index)):
        files.remove(files.join(folder, index))
        for each in (tar, index):
            if files.exists(files.join(staging, each)):
                files.move(files.join(staging, each), files.join(folder, each))
    if plan.columns:
        shards.update_index(folder, name, plan.columns)


def _edit_artifacts(folder: str, plan: _ShardPlan) -> None:
    """Captions, licences and scores are left to packing, which takes them from the manifest."""
    if not plan.entries:
        files.remove_folder(folder)
        return
    files.sweep(folder)
    unwanted = {*plan.dropped, *plan.cut_again}
    for name in files.sizes(folder):
        uri, key = files.join(folder, name), name.partition(".")[0]
        if key in unwanted:
            files.remove(uri)
        elif name.endswith(".clip") and "source" in plan.columns.get(key, ()):
            with contextlib.suppress(InputError):  # packing removes a damaged artifact
                _, members, row = shards.read_artifact(uri)
                place = {column: plan.columns[key][column] for column in ("source", "source_sha256")}
                shards.write_artifact(uri, key, members, row | place)


def _edit_manifest(out: str, plans: dict[int, _ShardPlan]) -> None:
    for uri in manifest.list_files(out):
        by_shard: dict[int, list[Entry]] = defaultdict(list)
        for number, entry in manifest.read(uri):
            by_shard[number].append(entry)
        if edited := by_shard.keys() & plans.keys():
            by_shard |= {number: [Entry(**entry) for entry in plans[number].entries] for number in edited}
            videos = ((number, entry) for number, entries in by_shard.items() for entry in entries)
            manifest.write(uri, manifest.read_header(uri), videos)


def _forget_failures(folder: str, uris: Collection[str]) -> None:
    for failure in failure_files(folder) if uris else ():
        if json.loads(files.read_bytes(failure))["video"] in uris:
            files.remove(failure)


def _remove_unused(uris: list[str], committed: Collection[str]) -> None:
    """Removes the files of a shard that has no video left, and those that interrupted packing left: they hold clips too."""
    for uri in sorted(uris, key=lambda uri: not uri.endswith(".parquet")):
        if _stem(uri) not in committed:
            files.remove(uri)


def _remove_previews(out: str, clip_ids: Collection[str]) -> None:
    """Removes the pages and videos of these clips from the report, and its first page if that shows them too."""
    folder = files.join(out, "report", "clips")
    for name in files.sizes(folder):
        if name.rpartition("-")[0] in clip_ids:
            files.remove(files.join(folder, name))
    selected = selection.read_selection(out, ["clip_id"])
    if selected is None or any(clip_id in clip_ids for clip_id in selected["clip_id"].to_pylist()):
        files.remove(files.join(out, "report", "index.html"))


def _read_parts(folder: str, name: str) -> dict[str, Any]:
    (table,) = shards.iter_index(files.join(folder, f"{name}.tar"), ("clip_id", "parts"))
    return dict(zip(table["clip_id"].to_pylist(), table["parts"].to_pylist()))


def _files_by_shard(folder: str) -> dict[str, list[str]]:
    by_shard = defaultdict(list)
    for name in files.sizes(folder):
        by_shard[name.rpartition("-")[0]].append(files.join(folder, name))
    return by_shard


def _stem(uri: str) -> str:
    return uri.rpartition("/")[2].rpartition(".")[0]
