"""Builds the selection, which says which clips are kept, how often each is sampled, and why the others are dropped.

One pass over the indexes judges every clip by its own row, and gives the rows to a sort by the clip's hash. Then
follows what depends on all clips (duplicates, splits, mixture), and the sorted rows are written. Shards are opened only
to compare suspected copies. A clip takes about 200 bytes of memory, and 1.5 kB more while its thumbnails are searched.
The same clips give the same selection, whatever files and order they come in.
"""

from collections import deque
from collections.abc import Callable, Collection, Iterable, Iterator, Sequence
from contextlib import closing, nullcontext
from dataclasses import replace
from itertools import compress
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import Bool, Float32, UInt64

from ..shared import files, scale, shards
from ..shared.clip import KEY_STRIDE
from ..shared.errors import InputError
from ..shared.labels.exclusions import ACROSS, Exclusion, other_frames
from ..shared.shards import exclusion_columns, recordings, selection, stored_frames
from ..shared.shards.index import INDEX, SCORE, VERSION
from ..shared.shards.kept import breaks_at
from ..shared.shards.selection import CURATED, OPTIONS, write_selection
from ..shared.shards.stored_frames import MapBatches
from . import choices, frame_ranges
from .check import OUTCOMES
from .config import Best, CurateRecipe
from .corpus import facets, successors
from .corpus.decisions import Corpus
from .corpus.ranking import rank_copies
from .corpus.sorted_rows import Hashes, SortedRows, hash_texts
from .corpus.splits import Splitter
from .report.summary import EvaluationSets, ScoreSample, Summary
from .verdicts import (
    clip_lists,
    evidence,
    jitter,
    missing_scene_flow,
    model_record,
    motion_filters,
    quality,
    removed_duplicates,
    reviews,
    rules,
    time_jumps,
    unjudged,
)
from .verdicts.not_copies import NotCopies
from .verdicts.rules import FAIL, JUDGED, JudgedTable

BATCH = 50_000
"""The number of rows that are judged at once, from as many indexes as it takes."""
BATCH_BYTES = 32 << 20
"""The size limit of a batch, which matters because embeddings make rows ten times as large."""
ROW_GROUP = 5_000
"""The size of a Parquet row group. With a large selection, the trainer reads a whole group to get one row."""
_COPIED = [name for name in CURATED.names if name in (*INDEX.names, VERSION) and name != "shard"]
_COMPLEXITY = {"parallax": 1.0, "rot_angle_rad": 1.0, "motion_strength": 30.0}
"""The weights of a clip's motion score: path in median depths, rotation in radians, and 30 frames of object motion."""


class _PreviousSelection(NamedTuple):
    """The sorted hashes of the clips that a selection keeps, and of those that are partly usable."""

    kept: UInt64[np.ndarray, " K"]
    partial: UInt64[np.ndarray, " P"]


def curate(
    out_uri: str,
    recipe: CurateRecipe,
    dry_run: bool = False,
    to: str | None = None,
    marks: reviews.Reviews | reviews.Written | None = None,
    not_copies: Collection[str] = (),
    map_batches: MapBatches | None = None,
) -> Summary:
    """Selects the clips to train on, writes the selection with its options and reviews, and returns its statistics.

    Args:
        out_uri: The dataset folder.
        recipe: The thresholds, filters and split options.
        dry_run: Whether to only compute the statistics, and write nothing.
        to: A folder to write into instead of the dataset folder.
        marks: All manual reviews, such as `keep` or `drop`, by clip ID. By default, those stored with the dataset
            are combined with the recipe's file of reviews.
        not_copies: The IDs of clips that are not copies of the duplicate, dropped or removed clips that they match.
        map_batches: Runs large numbers of frame comparisons on workers. By default, this process does.

    Raises:
        InputError: If there is no annotated clip, or if a list, the reviews or an option does not fit the dataset.
    """
    with nullcontext() if dry_run else selection.write(to or out_uri):
        if marks is None:
            stored = reviews.read_stored(out_uri)
            marks = reviews.apply_file(stored, recipe.reviews) if recipe.reviews else stored
        elif not isinstance(marks, reviews.Reviews):
            marks = reviews.read_record(out_uri).forget().with_written(marks)
        reviews.check_new(out_uri, marks.by_clip, recipe.reviews)
        denied = NotCopies(marks.not_copies, not_copies)
        denied.check_new(out_uri)
        return _select(
            out_uri,
            recipe,
            reviews.withdraw_lapsed(out_uri, marks),
            denied,
            to or out_uri,
            map_batches,
            dry_run=dry_run,
        )


def _select(
    dataset_folder: str,
    recipe: CurateRecipe,
    marks: reviews.Reviews,
    denied: NotCopies,
    target: str,
    map_batches: MapBatches | None,
    *,
    dry_run: bool,
) -> Summary:
    """Curates a dataset: filters and deduplicates its clips, and assigns sampling weights and train/test splits.

    Returns summary statistics. Unless this is a `dry_run`, the result is written to the folder `target`, together with
    the recipe, the user's manual reviews (`marks`), the matches that the user has `denied`, and what the lists mean.
    """
    summary = Summary()
    sample = ScoreSample(recipe.report.sample)
    splitter = Splitter(dataset_folder, recipe.splits)
    filter_report = motion_filters.FilterReport(dataset_folder, recipe)
    # Users may copy tars directly into the dataset folder.
    shard_prefix = "shards/" if files.is_folder(files.join(dataset_folder, "shards")) else ""
    may_write_cache = target == dataset_folder and not dry_run
    lists = clip_lists.read(dataset_folder, recipe)

    with (
        closing(SortedRows()) as rows,
        closing(Corpus(dataset_folder, recipe, denied, may_write=may_write_cache, map_batches=map_batches)) as corpus,
    ):
        for judged in _read_and_judge(dataset_folder, recipe, marks.by_clip, lists, denied):
            clip_hashes = hash_texts(judged.table["clip_id"])
            source_hashes = splitter.hash_sources(judged.table)
            given_splits = splitter.read_given_splits(judged.table, clip_hashes)
            splitter.add(judged.table, clip_hashes, source_hashes, given_splits)

            summary.count(judged)
            summary.not_judged_by.update(unjudged.count(judged, recipe))
            summary.outdated += unjudged.count_outdated(judged)
            filter_report.add(judged.table, judged.annotated())
            sample.add(clip_hashes, judged)

            qualities = quality.quality(judged, recipe)
            corpus.add(judged, clip_hashes, source_hashes, given_splits, qualities)
            rows.add(
                clip_hashes,
                _with_columns(
                    _build_preliminary_rows(judged, source_hashes, recipe, shard_prefix),
                    quality=qualities,
                    given=given_splits,
                    copy_rank=rank_copies(judged, given_splits),
                ),
            )

        if not summary.status["annotated"]:
            if not summary.found:
                raise InputError(f"{dataset_folder}: holds no clips: run `worldreel annotate` first")
            raise InputError(
                f"{dataset_folder}: has no labeled clip to curate ({summary.not_annotated}). "
                "Fix that cause, and run `worldreel annotate` again"
            )
        unjudged.check_names(dataset_folder, summary.not_judged_by, summary.status["annotated"])
        filter_report.check_classes()
        filter_report.warn_of_unknown_clips()

        # These decisions depend on all clips.
        corpus.decide(splitter)
        denied.report_new()
        summary.failed_by.update(corpus.rejections.counts)
        summary.requested_splits = splitter.requested
        decided = _finalize_selection(rows, corpus, splitter, recipe, summary, _read_previous_selection(target))
        decided = reviews.warn_of_overruled_keeps(dataset_folder, decided, marks.by_clip)

        if dry_run:
            deque(decided, maxlen=0)  # only counts
        else:
            # Reviews and options are written first: if the command is killed in between, the next one applies them.
            reviews.store(target, replace(marks, not_copies=frozenset(denied.pairs)))
            clip_lists.store(target, lists)
            files.write_whole(files.join(target, OPTIONS), choices.save(choices.without_reviews_file(recipe)))
            metadata = recipe.pixels.metadata() | selection.mixture_metadata(recipe.mixture)
            metadata |= selection.licence_metadata(commercial_ok=recipe.licences.commercial_ok)
            write_selection(target, decided, CURATED.with_metadata(metadata), row_group=ROW_GROUP)
    summary.sample = sample.rows
    return summary


def _read_and_judge(
    dataset_folder: str,
    recipe: CurateRecipe,
    marks: reviews.MarksByClip,
    lists: Sequence[clip_lists.ClipList],
    denied: NotCopies,
) -> Iterator[JudgedTable]:
    """Reads the dataset's index in batches, and yields each with its verdicts from thresholds, filters and reviews."""
    columns = {
        *_COPIED,
        "unused",
        "caption_source",
        *facets.COLUMNS,
        *stored_frames.COLUMNS,
        *recordings.COLUMNS,
        SCORE + "bitrate",
        *(["embedding"] if recipe.duplicates and recipe.duplicates.min_similarity else []),
        *rules.columns(recipe),
        *jitter.COLUMNS,
        *missing_scene_flow.COLUMNS,
        *quality.COLUMNS,
        *time_jumps.COLUMNS,
        *unjudged.COLUMNS,
        "annotators",
        *scale.COLUMNS,
        *(SCORE + score for score in _COMPLEXITY),
    }

    marks = successors.inherit_marks(dataset_folder, marks, denied)
    lists = [successors.inherit_list(dataset_folder, listed, denied) for listed in lists]
    copies = successors.inherit_originals(dataset_folder, removed_duplicates.read(dataset_folder))
    removed_originals = {copy: original for copy, original in copies.items() if not denied.denies(copy, original)}
    record = model_record.ModelRecord(dataset_folder, recipe)
    for index in _rebatch(shards.iter_index(dataset_folder, columns)):
        timed_index = time_jumps.prepare(dataset_folder, index, marks, split=recipe.split_at_jumps)
        judged = rules.judge(record.add_to(timed_index), recipe, marks, lists, removed_originals)
        quality.reject_accumulated_errors(judged, recipe)
        time_jumps.reject(judged)
        quality.reject_low_quality(judged, recipe)
        yield judged


def _rebatch(tables: Iterable[pa.Table]) -> Iterator[pa.Table]:
    """Merges and splits tables into batches of up to `BATCH` rows, because curating many small tables is slow."""
    pending: list[pa.Table] = []
    num_rows = num_bytes = 0
    for table in tables:
        for begin in range(0, len(table), BATCH):
            chunk = table.slice(begin, BATCH)
            if num_rows + len(chunk) > BATCH or num_bytes > BATCH_BYTES:
                yield _concatenate(pending)
                pending = []
                num_rows = 0
                num_bytes = 0

            pending.append(chunk)
            num_bytes += chunk.nbytes
            num_rows += len(chunk)
    if pending:
        yield _concatenate(pending)


def _concatenate(tables: list[pa.Table]) -> pa.Table:
    return pa.concat_tables(tables, promote_options="default").combine_chunks()


def _build_preliminary_rows(
    judged: JudgedTable, source_hashes: UInt64[np.ndarray, " N"], recipe: CurateRecipe, shard_prefix: str
) -> pa.Table:
    """Tabulates the results of per-clip curation: each clip's verdict, reasons, sampling weight and usable frames.

    The rows are a draft of `selection.parquet`. Deduplication, balancing and the train/test split follow later, so the
    table also has the helper columns that they need.
    """
    table = judged.table.select([name for name in _COPIED if name in judged.table.column_names])
    num_frames = judged.table["num_frames"].fill_null(0).to_numpy()
    failed_ranges = np.bitwise_or.reduce(judged.failed.clip(min=0), axis=1)
    jumps = table["jumps"].to_pylist()
    jumping_row = np.array([row if frames else -1 for row, frames in enumerate(jumps)])
    excluded = missing_scene_flow.mark_absent(judged)
    untested = evidence.find_untested_in_use(judged)

    def encode_kept(num_frames: int, failed: int, row: int) -> dict[str, Any]:
        lost = (*frame_ranges.lost_frames(failed, num_frames), *breaks_at(jumps[row] if row >= 0 else ()))
        min_length = min(KEY_STRIDE + 1, num_frames)
        return {"kept_frames": [frames for frames in other_frames(lost, num_frames) if frames.length >= min_length]}

    def encode_regions(*is_excluded: bool) -> dict[str, Any]:
        return exclusion_columns.encode_regions(list(compress(judged.regions, is_excluded)))

    def encode_untested(*is_untested: bool) -> dict[str, Any]:
        return {"untested": list(compress(untested, is_untested))}

    return _with_columns(
        table,
        shard=pc.binary_join_element_wise(shard_prefix, judged.table["shard"], ""),  # pyright: ignore[reportAttributeAccessIssue]
        level=judged.levels(),
        weight=judged.sampling_weights(recipe.flagged_weight),
        reasons=judged.reasons(),
        **_map_distinct_rows(encode_kept, [CURATED.field("kept_frames")], num_frames, failed_ranges, jumping_row),
        **_map_distinct_rows(_encode_label_exclusions, exclusion_columns.OF_LABELS, num_frames, excluded),
        **_map_distinct_rows(encode_regions, exclusion_columns.OF_REGIONS, *judged.regions.values()),
        **_map_distinct_rows(encode_untested, [CURATED.field("untested")], *untested.values()),
        untested_weight=judged.table["untested_weight"],
        usable=judged.is_chosen,
        allowed=judged.is_allowed,
        unwanted=judged.is_unwanted,
        lacks_object_motion=judged.regions[Exclusion(ACROSS)],
        scale_source=_scale_sources(judged.table),
        source_hash=source_hashes,
        complexity=_complexity(judged.table),
        annotated=judged.annotated(),
        **{facets.column(facet): facets.categorize_clips(judged.table, facet) for facet in facets.FACETS},
    )


def _map_distinct_rows(
    encode: Callable[..., dict[str, Any]], fields: Iterable[pa.Field], *arguments: np.ndarray
) -> dict[str, pa.Array]:
    """Applies `encode` row by row to the `arguments` arrays, and returns its results as Arrow columns.

    To save time, `encode` is called only once for each distinct combination of arguments.
    """
    cases = np.column_stack(arguments)
    examples, case_of_row = _distinct_rows(cases)
    rows = [encode(*case) for case in cases[examples].tolist()]
    return {field.name: pa.array([row[field.name] for row in rows], field.type).take(case_of_row) for field in fields}


def _distinct_rows(cases: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the index of one example of each distinct row, and for every row the number of its example."""
    as_bytes = np.ascontiguousarray(cases).view(f"V{cases[0].nbytes}")[:, 0]
    return np.unique(as_bytes, return_index=True, return_inverse=True)[1:]


def _scale_sources(table: pa.Table) -> pa.Array:
    """Returns where each clip's scale comes from, such as `measured` or `network`, or null if it has no depth."""
    signs = [np.sign(table[name].cast(pa.float32()).to_numpy()) for name in scale.COLUMNS if name in table.column_names]
    examples, case_of_row = _distinct_rows(np.column_stack(signs))
    sources = [None if row["metric"] is None else scale.source_of_row(row) for row in table.take(examples).to_pylist()]
    return pa.array(sources, pa.string()).take(pa.array(case_of_row, mask=evidence.lacks_depth(table)))


def _encode_label_exclusions(num_frames: int, *excluded: int) -> dict[str, Any]:
    """Encodes the frames in which each label of a clip must not be trained on, as columns of `selection.parquet`.

    `excluded` has one bit mask for each label in `JUDGED`, such as depth. Bit i excludes segment i of the clip, and the
    value `ABSENT` means that the clip lacks the label.
    """
    frames_by_label = {
        label: frame_ranges.lost_frames(range_mask, num_frames)
        for label, range_mask in zip(JUDGED, excluded)
        if range_mask != frame_ranges.ABSENT
    }
    exclusions = [Exclusion(label, frames) for label in frames_by_label for frames in frames_by_label[label]]
    return exclusion_columns.encode_labels(exclusions, frames_by_label.keys(), num_frames)


def _complexity(table: pa.Table) -> Float32[np.ndarray, " N"]:
    """Scores how much the camera and the objects move in each clip, to choose the evaluation set `complex`."""
    terms = [np.float32(weight) * np.nan_to_num(rules.column(table, score)) for score, weight in _COMPLEXITY.items()]
    return np.stack(terms).sum(axis=0)


def _finalize_selection(
    rows: SortedRows,
    corpus: Corpus,
    splitter: Splitter,
    recipe: CurateRecipe,
    summary: Summary,
    previous: _PreviousSelection | None,
) -> Iterator[pa.Table]:
    """Yields the final curation table in batches: whether each clip is kept, its sampling weight and its split.

    Rows are sorted by the hash of the clip ID. Their statistics are added to `summary`, including what has changed
    since the `previous` curation.
    """
    evaluation = EvaluationSets(recipe.evaluation_clips)
    composition = facets.Composition()
    for hashes, part in rows.parts():
        for begin in range(0, len(part), BATCH):
            clip_hashes = hashes[begin : begin + BATCH]
            table = _finalize_verdicts(clip_hashes, part.slice(begin, BATCH), corpus, recipe)
            source_hashes = table["source_hash"].to_numpy()
            splits = splitter.assign(source_hashes, table["given"].to_numpy())
            table = _with_columns(table, split_key=splitter.keys(source_hashes), split=splits)

            summary.count_decided(table)
            if previous is not None:
                summary.compare(table, _is_among(clip_hashes, previous.kept), _is_among(clip_hashes, previous.partial))
            evaluation.add(table)
            composition.add(table)
            yield table

    summary.evaluation = evaluation.sets()
    summary.composition = composition.build_charts()


def _finalize_verdicts(
    clip_hashes: UInt64[np.ndarray, " N"], table: pa.Table, corpus: Corpus, recipe: CurateRecipe
) -> pa.Table:
    """Decides which clips of a batch are kept for training, and computes their sampling weights.

    A clip that passed its quality checks can still be dropped or reweighted by the dataset-wide decisions in `corpus`,
    for example because it is a duplicate or its category has too many clips.
    """
    level = table["level"].to_numpy().copy()
    reasons = table["reasons"]
    allowed = table["allowed"].to_numpy().copy()
    usable = table["usable"].to_numpy().copy()

    if rejections := list(corpus.rejections.find(clip_hashes)):
        texts = reasons.to_pylist()
        for row, reason in rejections:
            texts[row].insert(0, reason)  # the main reason is the first
            level[row] = FAIL
            usable[row] = allowed[row] = False
        reasons = pa.array(texts, pa.list_(pa.string()))

    keep = level <= OUTCOMES.index(recipe.keep)
    allowed &= keep | (recipe.best == Best())
    weight = table["weight"].to_numpy() * keep
    factors = corpus.factors(clip_hashes, table["dataset"])
    partial_weight = np.float32(recipe.partial_weight) * (usable & ~keep) * factors

    return _with_columns(
        table,
        keep=keep,
        allowed=allowed,
        weight=weight * factors,
        partial_weight=partial_weight,
        kept_frames=_filter_frame_ranges(
            table["kept_frames"].combine_chunks(), keep | (partial_weight > 0), recipe.min_frames
        ),
        outcome=np.array(OUTCOMES)[level],
        reasons=reasons,
        level=level,
    )


def _filter_frame_ranges(ranges: pa.ListArray, is_used: Bool[np.ndarray, " N"], min_frames: int) -> pa.ListArray:
    """Removes from each clip's list of frame ranges those shorter than `min_frames`, and all those of unused clips."""
    flat = ranges.flatten()
    row = ranges.value_parent_indices().to_numpy()
    stays = is_used[row] & (flat.field("last").to_numpy() - flat.field("first").to_numpy() + 1 >= min_frames)
    offsets = np.r_[0, np.bincount(row[stays], minlength=len(ranges)).cumsum()]
    return pa.ListArray.from_arrays(pa.array(offsets, pa.int32()), flat.filter(pa.array(stays)))


def _with_columns(table: pa.Table, **columns: Any) -> pa.Table:
    """Returns the table with these columns added or replaced."""
    return pa.table({**dict(zip(table.column_names, table.columns)), **columns})


def _read_previous_selection(dataset_folder: str) -> _PreviousSelection | None:
    """Reads which clips the existing selection keeps or partly uses. Returns None if the dataset has no selection."""
    if not selection.has_selection(dataset_folder):
        return None

    kept = [np.zeros(0, np.uint64)]
    partial = [np.zeros(0, np.uint64)]
    for rows in selection.iter_row_groups(dataset_folder, ["clip_id", "keep", "partial_weight"]):
        kept.append(hash_texts(rows["clip_id"].filter(rows["keep"])))
        partial.append(hash_texts(rows.filter(pc.field("partial_weight") > 0)["clip_id"]))
    return _PreviousSelection(np.sort(np.concatenate(kept)), np.sort(np.concatenate(partial)))


def _is_among(clip_hashes: Hashes, sorted_hashes: UInt64[np.ndarray, " M"]) -> Bool[np.ndarray, " N"]:
    return np.searchsorted(sorted_hashes, clip_hashes, "right") > np.searchsorted(sorted_hashes, clip_hashes, "left")
