"""Brings the folder of `worldreel export --format` up to date with its dataset.

Afterwards, each requested clip has the files that an export to a new folder would give it, or is reported as failed.
Removals and changed licences also reach the clips that the command did not request.
"""

from collections import defaultdict
from collections.abc import Iterable, Iterator
from dataclasses import replace

from ...shared import config, files, scale
from ...shared.errors import InputError
from ...shared.shards.index import INDEX, SCORE
from ..curate.kept import Row
from ..engine.cpu_workers import make_task
from ..engine.tasks import Task
from . import descriptions, shots, upgrade
from .folder import ExportFolder, key_of
from .origin import Origin
from .provenance import ABSENT_SHARD, Provenance, find_obstacle
from .report import Report
from .request import Request
from .source import SourceReader

_IGNORED_COLUMNS = (SCORE, "embedding")
"""Prefixes of the index columns that no format exports, so that their changes outdate no export."""


class ExportUpdate:
    """One update of an export. Call `commit` or `fail` for each task that `plan` yields, and then `finish`.

    A *result* is the files of one clip or, with `--shot`, of the chosen clips of a shot. Its key names its first clip.
    """

    def __init__(self, origin: Origin, folder: ExportFolder, request: Request, report: Report) -> None:
        self._origin = origin
        self._folder = folder
        self._request = request
        self._report = report
        self._sources = SourceReader(origin.out)

        self._existing = upgrade.read_provenances(folder.target, folder.list_keys(), origin, request)
        """The provenance of each result before this update, by its key."""
        self._keys_by_clip = defaultdict[str, list[str]](list)
        for key, existing in self._existing.items():
            for clip_id in existing.clip_ids:
                self._keys_by_clip[clip_id].append(key)

        self._planned: dict[str, Provenance] = {}
        self._requested_ids: set[str] = set()
        self._current_keys: set[str] = set()

    def plan(self, groups: Iterable[shots.ClipGroup]) -> Iterator[Task]:
        """Yields a task for each group of clips whose files must be written, and updates the other groups itself."""
        for group in groups:
            rows = [self._origin.with_split(_without_ignored(row, needed=scale.COLUMNS)) for row in group.rows]
            solved_rows = [_without_ignored(row, needed=scale.COLUMNS) for row in group.solved_rows]
            self._requested_ids.update(row["clip_id"] for row in rows)
            if task := self._plan_group(shots.ClipGroup(rows=rows, solved_rows=solved_rows)):
                yield task

    def commit(self, task: Task, description: Row) -> None:
        """Commits the files that a worker has staged, unless the existing files must stay."""
        rows = task.arguments["rows"]
        staging = task.arguments["staging"]
        new = replace(self._planned.pop(task.key), has_source_frames=descriptions.has_source_frames(description))
        if self._refuse_if_blocked(rows, new):
            files.remove_folder(staging)
            return

        key = key_of(task.key)
        fingerprint = self._fingerprint(shots.ClipGroup(rows=rows, solved_rows=task.arguments["solved_rows"]))
        if "description" in task.arguments:
            self._folder.amend(key, description, new, fingerprint=fingerprint, staging=staging)
        elif description["sequences"]:
            self._folder.replace(key, description, new, fingerprint=fingerprint, staging=staging)
        if description["sequences"]:
            self._current_keys.add(key)
        self._report.add(description, is_new=True)

    def fail(self, rows: list[Row], reason: str) -> None:
        """Reports these clips as failed. Their existing files stay."""
        self._planned.pop(rows[0]["clip_id"], None)
        self._report.failures |= {row["clip_id"]: reason for row in rows}

    def finish(self, *, knows_clips: bool = True) -> None:
        """Deletes or corrects the results that this update has not made current, and writes the lists.

        `knows_clips` is False if the command could not find out which clips pass its filters.
        """
        report = self._report
        if not self._requested_ids:  # a refused command keeps the lists, apart from the clips that must leave them
            report.captions = self._folder.read_listed_captions()

        dropped_keys = set()
        for key in sorted(self._existing.keys() - self._current_keys):
            existing = self._existing[key]
            unwanted_ids = existing.clip_ids & self._origin.removed_ids
            if knows_clips and self._is_responsible_for(existing):
                if self._origin.lacks_shard_of(existing.clip_ids) and not self._request.redo:
                    report.outdated |= dict.fromkeys(sorted(existing.clip_ids - unwanted_ids), ABSENT_SHARD)
                else:
                    unwanted_ids = existing.clip_ids - self._requested_ids

            has_failed = any(map(report.has_failed, existing.clip_ids))
            is_superseded = existing.clip_ids - unwanted_ids <= self._requested_ids and not has_failed
            if is_superseded and self._folder.knows_files(key):
                dropped_keys.add(key)
                report.deleted += len(unwanted_ids)
                if not self._requested_ids:
                    report.unlist(existing.splits)
            else:
                self._keep(key, unwanted_ids, has_failed=has_failed)
        self._folder.commit_lists(report.captions, dropped_keys, is_complete=not report.failures)

    def _plan_group(self, group: shots.ClipGroup) -> Task | None:
        """Returns the task that writes the files of these clips, or None if no worker is needed."""
        rows = group.rows
        first_id = rows[0]["clip_id"]
        key = key_of(first_id)
        description = self._folder.read_description(key)
        try:
            new, is_reusable = self._compare(key, description, group)
        except InputError as error:
            self.fail(rows, str(error))
            return None
        if self._refuse_if_blocked(rows, new):
            return None

        arguments = {"rows": rows, "solved_rows": group.solved_rows, "staging": self._folder.target.staging()}
        if is_reusable:
            corrected = descriptions.correct(description, rows)
            has_new_caption = descriptions.captions(corrected) != descriptions.captions(description)
            if not (has_new_caption and self._folder.format.recaption):
                new = replace(new, has_source_frames=descriptions.has_source_frames(description))
                self._folder.amend(key, corrected, new, fingerprint=self._fingerprint(group))
                self._current_keys.add(key)
                self._report.add(corrected, is_new=corrected != description)
                return None
            arguments |= {"description": corrected, "export_folder": self._folder.target.folder}

        self._planned[first_id] = new
        return make_task(first_id, arguments, num_clips=len(rows))

    def _compare(self, key: str, description: Row, group: shots.ClipGroup) -> tuple[Provenance, bool]:
        """Returns the provenance of a new export of these rows, and whether the folder has its frames and labels."""
        rows = group.rows
        existing = self._existing.get(key)
        if existing is None:
            return self._describe(group), False

        # An unchanged fingerprint spares a read of the shard. It is also all that earlier releases have recorded.
        result = self._folder.target.results[key]
        versions = (group, replace(group, rows=descriptions.restore_rows(description, rows)))
        is_unchanged = result.fingerprint in map(self._fingerprint, versions)
        new = self._describe(group, existing.label_hashes if is_unchanged else None)
        if is_unchanged:
            existing = replace(existing, label_hashes=new.label_hashes, options_hash=new.options_hash)
            self._existing[key] = existing

        has_same_labels = (existing.label_hashes, existing.options_hash) == (new.label_hashes, new.options_hash)
        if has_same_labels and self._request.clip_id:  # the clip remains a part of the export that chose it
            new = replace(new, request=existing.request)
        if not has_same_labels or not self._folder.target.is_whole(result):
            return new, False
        if "source_stamp" in description and description["source_stamp"] != self._sources.stamp(rows[0]["source"]):
            return new, False  # the video may be back
        return new, descriptions.has_scale_sources(description, group.solved_rows)

    def _describe(self, group: shots.ClipGroup, label_hashes: dict[str, str] | None = None) -> Provenance:
        rows = group.rows
        label_hashes = label_hashes or {row["clip_id"]: self._origin.hash_labels(row) for row in group.solved_rows}

        # `--kept` states its exclusions in columns that the index does not have.
        exclusions = [{name: row[name] for name in _without_ignored(row).keys() - INDEX.names} for row in rows]
        return replace(
            Provenance.of_rows(self._origin, rows, label_hashes),
            options_hash=config.digest([*self._list_options(group), exclusions], 8),
            request=self._request.hash_filters(),
            has_motion=self._request.has_motion,
        )

    def _fingerprint(self, group: shots.ClipGroup) -> str:
        options = self._list_options(group)
        if group.unchosen_rows:
            options.append(self._origin.fingerprint(map(_without_ignored, group.unchosen_rows)))
        return self._origin.fingerprint(map(_without_ignored, group.rows), *options)

    def _list_options(self, group: shots.ClipGroup) -> list[object]:
        """Returns what decides the files of a group, apart from the labels of its clips."""
        options: list[object] = [self._folder.settings, self._folder.format.version]
        if len(group.solved_rows) > 1:
            options += [shots.VERSION, [row["clip_id"] for row in group.rows]]
        return options

    def _refuse_if_blocked(self, rows: list[Row], new: Provenance) -> bool:
        """Reports the clips as outdated, and returns True, if a result that holds one of them must not be replaced."""
        if self._request.redo:
            return False
        for key in sorted({key for clip_id in new.clip_ids for key in self._keys_by_clip.get(clip_id, ())}):
            existing = self._existing[key]
            obstacle = find_obstacle(self._origin, existing, new)
            if obstacle is None or not self._folder.has_files(key):
                continue

            self._report.outdated |= {row["clip_id"]: obstacle for row in rows}
            if not new.has_source_frames and key not in self._current_keys:
                # Splits need no video. Neither does a caption that only the description and the lists hold.
                description = self._folder.read_description(key)
                corrected = descriptions.correct(description, rows, with_captions=not self._folder.format.recaption)
                self._folder.amend(key, corrected, existing)
            return True
        return False

    def _is_responsible_for(self, existing: Provenance) -> bool:
        """Returns whether this command deletes the clips of a result if it does not request them."""
        request = self._request
        if self._folder.has_other_settings or (request.redo and existing.clip_ids & self._requested_ids):
            return True
        replaces_filters = request.redo and request.is_for_whole_dataset
        return self._origin.has_identity(existing.dataset) and (
            replaces_filters or existing.request == request.hash_filters()
        )

    def _keep(self, key: str, unwanted_ids: set[str], *, has_failed: bool) -> None:
        """Keeps a result that is not current. It gets today's licences, and its unwanted clips leave the lists."""
        existing = self._existing[key]
        licences = {clip_id: self._origin.licences.get(clip_id, old) for clip_id, old in existing.licences.items()}
        if licences != existing.licences and self._origin.has_identity(existing.dataset):
            description = descriptions.with_licences(self._folder.read_description(key), licences)
            existing = replace(existing, licences=licences)
            self._folder.amend(key, description, existing)

        if not has_failed and not unwanted_ids:
            self._report.remaining += len(existing.clip_ids)
            if self._request.is_for_whole_dataset and self._origin.has_identity(existing.dataset):
                unselected_ids = sorted(existing.clip_ids - self._requested_ids)
                self._report.unselected |= dict.fromkeys(unselected_ids, "an earlier command exported it")
            return
        for sequence in self._folder.read_description(key)["sequences"]:
            name = sequence["name"]
            clip_ids = {clip["clip_id"] for clip in sequence["clips"]}
            if clip_ids <= unwanted_ids and self._folder.knows_files(key):
                self._report.unlist([name])
                self._folder.delete_sequence(key, name, existing)
                self._report.deleted += len(clip_ids)
            elif clip_ids & unwanted_ids:
                self._report.unlist([name])
                self._report.unwanted_files += self._folder.find_files(key, name)
            elif has_failed and not self._folder.has_other_settings:
                self._report.captions.setdefault(name, sequence["caption"])


def _without_ignored(row: Row, needed: tuple[str, ...] = ()) -> Row:
    return {name: value for name, value in row.items() if name in needed or not name.startswith(_IGNORED_COLUMNS)}
