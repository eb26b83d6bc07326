"""Reads what a folder has already published, and refuses updates that would lose some of it by mistake."""

from collections.abc import Iterable, Iterator

from ....shared import shards
from ....shared.errors import InputError
from ....shared.output import Output, RecordEntry
from ....shared.shards import absent, current
from ....shared.shards.read_ahead import map_ahead
from ....shared.shards.row_types import IndexRow
from ..origin import SourceDataset, has_index
from ..provenance import ABSENT_SELECTION, ABSENT_SHARD, OTHER_DATASET
from ..report import REDO_ADVICE
from .content import without_paths


def check_same_clips(target: Output, origin: SourceDataset) -> None:
    """Raises InputError if publishing to `target` would delete clips there by mistake.

    That is so if `target` holds an unrelated dataset, or if `origin` is an incomplete copy that lacks some of the
    published clips. Datasets are related if they share any clip ID, video checksum or video path.
    """
    # One match is enough, because relabeling, editing and moving a video each change some of these.
    columns = ["clip_id", "source", "source_sha256"]

    def identify(rows: Iterable[IndexRow]) -> Iterator[str]:
        return (value for row in rows for value in without_paths(row).values() if value)

    identifiers = set(identify(_read_published_rows(target, columns)))
    if not identifiers:
        return

    if identifiers.isdisjoint(origin.removed_ids) and identifiers.isdisjoint(identify(_read_rows(origin.out, columns))):
        raise InputError(
            f"{target.folder}: holds other clips, which do not come from {origin.out}; "
            f"choose another folder, {REDO_ADVICE}"
        )
    if absent.is_partial(origin.out) and not identifiers.issubset(identify(_read_rows(origin.out, columns))):
        raise InputError(
            f"{target.folder}: holds clips that the partial copy {origin.out} lacks, and publishing would delete them; "
            "fetch its absent shards, or choose another folder"
        )


def check_same_labels(target: Output, origin: SourceDataset) -> None:
    """Raises InputError if publishing would change or delete labels that another dataset has published in `target`.

    Clips that the user has removed from `origin`, the dataset being published, are not compared.
    """
    publisher = target.results.get("card", RecordEntry()).facts.get("dataset")  # earlier releases did not record it
    if publisher is None or origin.has_identity(publisher):
        return

    def identify_labels(rows: Iterable[IndexRow]) -> Iterator[tuple[str, str]]:
        for row in rows:
            if row["clip_id"] not in origin.removed_ids:
                yield row["clip_id"], (row["work_key"] or "").partition(":")[0]  # `--kept` appends its exclusions

    columns = ["clip_id", "work_key"]
    published_keys = set(identify_labels(_read_published_rows(target, columns)))
    if not published_keys.issubset(identify_labels(_read_rows(origin.out, columns))):
        raise InputError(f"{target.folder}: was not updated, because {OTHER_DATASET}, {REDO_ADVICE}.")


def check_inputs(target: Output, origin: SourceDataset) -> None:
    """Raises InputError if publishing again would lose metadata, because the source dataset now lacks its files.

    These are the shards' indexes, which hold corrected captions and licences, and the table in which `curate` assigns
    clips to splits.
    """
    columns = ["clip_id", "source", "split", "annotator_licences"]
    published_rows = _read_published_rows(target, columns)
    published = {row["clip_id"]: (has_index(row), bool(row.get("split"))) for row in published_rows}
    if not published:
        return

    for row in map(origin.with_split, _read_rows(origin.out, columns)):
        had_index, had_split = published.get(row["clip_id"], (False, False))
        if had_index and not has_index(row):
            raise InputError(f"{target.folder}: was not updated, because {ABSENT_SHARD}, {REDO_ADVICE}.")
        if had_split and not row["split"] and origin.lacks_selection:
            raise InputError(f"{target.folder}: was not updated, because {ABSENT_SELECTION}, {REDO_ADVICE}.")


def find_tars_of_clips(target: Output) -> dict[str, str]:
    """Returns the URI of the current tar of each published clip, by the clip's ID."""
    rows = _read_published_rows(target, ["clip_id", "shard"], only_current=True)
    return {row["clip_id"]: target.uri("shards", row["shard"]) for row in rows}


def _read_rows(shards_uri: str, columns: list[str]) -> Iterator[IndexRow]:
    for table in shards.iter_index(shards_uri, columns):
        yield from table.to_pylist()


def _read_published_rows(target: Output, columns: list[str], *, only_current: bool = False) -> Iterator[IndexRow]:
    """Yields the index rows of the published shards whose tar and index both exist.

    This includes the shards that an interrupted `publish` has written, unless `only_current` is set.
    """
    tars = []
    for result in target.results.values():
        name = current.name_of(result)
        if name and target.is_whole(result) and (result.is_current or not only_current):
            tars.append(target.uri("shards", f"{name}.tar"))

    for rows in map_ahead(lambda tar: list(_read_rows(tar, columns)), tars, target.folder):
        yield from rows
