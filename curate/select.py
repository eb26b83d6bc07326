"""From scores and thresholds to a selection: which clips are kept, how often they are sampled, and why the others are not.

One pass over the indexes judges every clip by its own row, and gives the rows to a sort by the clip's hash. Then follows what
depends on all clips (duplicates, splits, mixture), and the sorted rows are written. Shards are opened only to verify duplicates.
Memory stays bounded: some 150 bytes a clip, 1.5 kB to search its sketch, and the sort's share. The same clips give the same
selection, whatever files and order they come in.
"""

from collections import deque
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, nullcontext
from itertools import compress
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import Bool, Float32, UInt64

from ..shared import files, scale, shards
from ..shared.config import save
from ..shared.errors import InputError
from ..shared.labels.exclusions import ACROSS, Exclusion, other_frames
from ..shared.shards import exclusion_columns, selection
from ..shared.shards.index import INDEX, SCORE, VERSION, distinct_texts
from ..shared.shards.selection import CURATED, OPTIONS, write_selection
from . import frame_ranges
from .check import OUTCOMES
from .config import Best, CurateRecipe
from .corpus import facets
from .corpus.duplicates import stored
from .corpus.ranking import Corpus
from .corpus.sorted_rows import Hashes, SortedRows, hash_texts
from .corpus.splits import Splitter
from .report.summary import Evaluation, Sample, Summary
from .verdicts import clip_lists, quality, removed_duplicates, reviews, rules, unjudged
from .verdicts.rules import FAIL, JUDGED, JudgedTable

BATCH = 50_000
"""The number of rows that are judged at once, from as many indexes as it takes."""
BATCH_BYTES = 32 << 20
"""The size limit of a batch, which matters because embeddings make rows ten times as large."""
ROW_GROUP = 5_000
"""Rows in a Parquet row group. The trainer reads a whole group to get one row, if a selection is too large for its memory."""
_COPIED = [name for name in CURATED.names if name in (*INDEX.names, VERSION) and name != "shard"]
_SCALE_FACTS = [name for name in scale.COLUMNS if name != "annotators"]
_COMPLEXITY = {"parallax": 1.0, "rot_angle_rad": 1.0, "motion_strength": 30.0}
"""The weights of a clip's motion score: camera path in median depths, rotation in radians, and 30 frames of object motion."""


class _Used(NamedTuple):
    """The sorted hashes of the clips that a selection keeps, and of those that are partly usable."""

    kept: UInt64[np.ndarray, " K"]
    partial: UInt64[np.ndarray, " P"]


def curate(
    out_uri: str,
    recipe: CurateRecipe,
    dry_run: bool = False,
    to: str | None = None,
    marks: Mapping[str, str] | None = None,
) -> Summary:
    """Write the selection, its options and its marks into the dataset folder, or into the folder `to`; return the statistics.

    `dry_run` writes nothing. `marks` are all that people said of clips; None: those of the dataset folder and of the
    recipe's reviews.

    Raises InputError if there is no annotated clip, or a dataset of the mixture has no clip that is kept.
    """
    with nullcontext() if dry_run else selection.write(to or out_uri):
        if marks is None:
            marks = reviews.update(reviews.read_stored(out_uri) or {}, recipe.reviews)
        reviews.check_new(out_uri, marks, recipe.reviews)
        return _select(out_uri, recipe, marks, to or out_uri, dry_run=dry_run)


def _select(out_uri: str, recipe: CurateRecipe, marks: Mapping[str, str], target: str, *, dry_run: bool) -> Summary:
    summary = Summary()
    sample = Sample(recipe.report.sample)
    splitter = Splitter(out_uri, recipe.splits)
    prefix = "shards/" if files.is_folder(files.join(out_uri, "shards")) else ""  # tars may be copied to the top
    with SortedRows() as rows, closing(Corpus(out_uri, recipe, may_write=target == out_uri and not dry_run)) as corpus:
        for judged in _judged_tables(out_uri, recipe, marks):
            clip = hash_texts(judged.table["clip_id"])
            source = splitter.hash_sources(judged.table)
            given = splitter.given(judged.table, clip)
            splitter.add(judged.table, clip, source, given)
            summary.count(judged)
            summary.not_judged_by.update(unjudged.count(judged, recipe))
            summary.outdated += unjudged.count_outdated(judged)
            sample.add(clip, judged)
            graded = quality.quality(judged, recipe)
            corpus.add(judged, clip, source, given, graded)
            rows.add(clip, _with_columns(_selection_rows(judged, source, recipe, prefix), quality=graded, given=given))
        if not summary.status["annotated"]:
            if not summary.found:
                raise InputError(f"{out_uri}: holds no clips: run `worldreel annotate` first")
            raise InputError(
                f"{out_uri}: annotated none of the {summary.found} clips that it found ({summary.not_annotated}); "
                "there is nothing to curate. Fix that cause, and run `worldreel annotate` again"
            )
        unjudged.check_names(out_uri, summary.not_judged_by, summary.status["annotated"])
        corpus.decide()
        splitter.decide(corpus.duplicates)
        summary.failed_by.update(corpus.rejected_by)
        decided = _decided_tables(rows, corpus, splitter, recipe, summary, _used_before(target))
        if dry_run:
            deque(decided, maxlen=0)  # only counts
        else:
            # The decisions come first: if the command is killed in between, the next one applies them.
            reviews.store(target, marks)
            files.write_whole(files.join(target, OPTIONS), save(recipe))
            write_selection(target, decided, CURATED.with_metadata(recipe.pixels.metadata()), row_group=ROW_GROUP)
    summary.sample = sample.rows
    return summary


def _judged_tables(out_uri: str, recipe: CurateRecipe, marks: Mapping[str, str]) -> Iterator[JudgedTable]:
    columns = {
        *_COPIED,
        "shard",
        "phash",
        "source_sha256",
        "unused",
        "caption_source",
        *facets.COLUMNS,
        *((*stored.COLUMNS, SCORE + "bitrate") if recipe.duplicates else ()),
        *(["embedding"] if recipe.duplicates and recipe.duplicates.min_similarity else []),
        *rules.columns(recipe),
        *quality.COLUMNS,
        *unjudged.COLUMNS,
        *scale.COLUMNS,
        *(SCORE + score for score in _COMPLEXITY),
    }
    lists = clip_lists.read(out_uri, recipe)
    removed_originals = removed_duplicates.read(out_uri)
    for index in _batches(shards.iter_index(out_uri, columns)):
        yield rules.judge(index, recipe, marks, lists, removed_originals)


def _batches(tables: Iterable[pa.Table]) -> Iterator[pa.Table]:
    """Regroups the rows into tables of up to `BATCH`: to judge a table takes time, however small it is."""
    held: list[pa.Table] = []
    num_held = num_bytes = 0
    for table in tables:
        for begin in range(0, len(table), BATCH):
            part = table.slice(begin, BATCH)
            if num_held + len(part) > BATCH or num_bytes > BATCH_BYTES:
                yield _concatenate(held)
                held = []
                num_held = 0
                num_bytes = 0
            held.append(part)
            num_bytes += part.nbytes
            num_held += len(part)
    if held:
        yield _concatenate(held)


def _concatenate(tables: list[pa.Table]) -> pa.Table:
    return pa.concat_tables(tables, promote_options="default").combine_chunks()


def _selection_rows(
    judged: JudgedTable, source: UInt64[np.ndarray, " N"], recipe: CurateRecipe, prefix: str
) -> pa.Table:
    """The columns of the selection that need no other clip, and those that `_decide` needs for the rest."""
    table = judged.table.select([name for name in _COPIED if name in judged.table.column_names])
    num_frames = judged.table["num_frames"].fill_null(0).to_numpy()
    failed = np.bitwise_or.reduce(judged.failed.clip(min=0), axis=1)

    def encode_regions(*is_excluded: bool) -> dict[str, Any]:
        return exclusion_columns.encode_regions(list(compress(judged.regions, is_excluded)))

    return _with_columns(
        table,
        shard=pc.binary_join_element_wise(prefix, judged.table["shard"], ""),  # pyright: ignore[reportAttributeAccessIssue]
        level=judged.levels(),
        weight=judged.sampling_weights(recipe.flagged_weight),
        reasons=judged.reasons(),
        **_per_case(_kept_frames, [CURATED.field("kept_frames")], num_frames, failed),
        **_per_case(_encode_labels, exclusion_columns.OF_LABELS, num_frames, judged.excluded()),
        **_per_case(encode_regions, exclusion_columns.OF_REGIONS, *judged.regions.values()),
        usable=judged.is_chosen,
        lacks_object_motion=judged.regions[Exclusion(ACROSS)],
        scale_source=_scale_sources(judged.table),
        source_hash=source,
        complexity=_complexity(judged.table),
        annotated=judged.annotated(),
        **{facets.column(facet): facets.groups(judged.table, facet) for facet in facets.FACETS},
    )


def _per_case(
    encode: Callable[..., dict[str, Any]], fields: Iterable[pa.Field], *arguments: np.ndarray
) -> dict[str, pa.Array]:
    """The columns that `encode` returns for the arguments of each row. It is called once for each distinct case."""
    cases = np.column_stack(arguments)
    examples, case_of_row = _distinct_rows(cases)
    rows = [encode(*case) for case in cases[examples].tolist()]
    return {field.name: pa.array([row[field.name] for row in rows], field.type).take(case_of_row) for field in fields}


def _distinct_rows(cases: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
    """Returns the index of one example of each distinct row, and for every row the number of its example."""
    as_bytes = np.ascontiguousarray(cases).view(f"V{cases[0].nbytes}")[:, 0]
    return np.unique(as_bytes, return_index=True, return_inverse=True)[1:]


def _scale_sources(table: pa.Table) -> pa.Array:
    """Returns the scale source of each clip, or null if it has no unit. Each distinct case is derived only once."""
    annotators = [distinct_texts(rules.annotator(table, slot))[1] for slot in ("depth", "cameras")]
    signs = [np.sign(table[name].cast(pa.float32()).to_numpy()) for name in _SCALE_FACTS if name in table.column_names]
    examples, case_of_row = _distinct_rows(np.column_stack([*annotators, *signs]))
    sources = [None if row["metric"] is None else scale.source_of_row(row) for row in table.take(examples).to_pylist()]
    return pa.array(sources, pa.string()).take(case_of_row)


def _kept_frames(num_frames: int, failed: int) -> dict[str, Any]:
    return {"kept_frames": other_frames(frame_ranges.lost_frames(failed, num_frames), num_frames)}


def _encode_labels(num_frames: int, *excluded: int) -> dict[str, Any]:
    lost = {
        label: frame_ranges.lost_frames(one, num_frames)
        for label, one in zip(JUDGED, excluded)
        if one != frame_ranges.ABSENT
    }
    exclusions = [Exclusion(label, frames) for label in lost for frames in lost[label]]
    return exclusion_columns.encode_labels(exclusions, lost.keys(), num_frames)


def _complexity(table: pa.Table) -> Float32[np.ndarray, " N"]:
    terms = [np.float32(weight) * np.nan_to_num(rules.column(table, score)) for score, weight in _COMPLEXITY.items()]
    return np.stack(terms).sum(axis=0)


def _decided_tables(
    rows: SortedRows,
    corpus: Corpus,
    splitter: Splitter,
    recipe: CurateRecipe,
    summary: Summary,
    before: _Used | None,
) -> Iterator[pa.Table]:
    """All rows in the order of their clips' hashes, decided and counted."""
    evaluation = Evaluation(recipe.evaluation_clips)
    composition = facets.Composition()
    for hashes, part in rows.parts():
        for begin in range(0, len(part), BATCH):
            clip = hashes[begin : begin + BATCH]
            table = _decide(clip, part.slice(begin, BATCH), corpus, recipe)
            source = table["source_hash"].to_numpy()
            splits = splitter.assign(source, table["given"].to_numpy())
            table = _with_columns(table, split_key=splitter.keys(source), split=splits)
            summary.count_decided(table)
            if before is not None:
                summary.compare(table, _is_among(clip, before.kept), _is_among(clip, before.partial))
            evaluation.add(table)
            composition.add(table)
            yield table
    summary.evaluation = evaluation.sets()
    summary.composition = composition.largest()


def _decide(clip: UInt64[np.ndarray, " N"], table: pa.Table, corpus: Corpus, recipe: CurateRecipe) -> pa.Table:
    level = table["level"].to_numpy().copy()
    reasons = table["reasons"]
    usable = table["usable"].to_numpy() & (recipe.best == Best())
    if rejections := list(corpus.rejections(clip)):
        texts = reasons.to_pylist()
        for row, reason in rejections:
            texts[row].insert(len(texts[row]) if level[row] == FAIL else 0, reason)  # the main reason is the first
            level[row] = FAIL
            usable[row] = False
        reasons = pa.array(texts, pa.list_(pa.string()))
    keep = level <= OUTCOMES.index(recipe.keep)
    weight = table["weight"].to_numpy() * keep
    factors = corpus.factors(clip, table["dataset"])
    partial_weight = np.float32(recipe.partial_weight) * (usable & ~keep) * factors
    return _with_columns(
        table,
        keep=keep,
        weight=weight * factors,
        partial_weight=partial_weight,
        kept_frames=_long_enough(table["kept_frames"].combine_chunks(), keep | (partial_weight > 0), recipe.min_frames),
        outcome=np.array(OUTCOMES)[level],
        reasons=reasons,
        level=level,
    )


def _long_enough(kept: pa.ListArray, is_used: Bool[np.ndarray, " N"], min_frames: int) -> pa.ListArray:
    """The ranges of kept frames that are long enough, of the clips that are used."""
    flat = kept.flatten()
    row = kept.value_parent_indices().to_numpy()
    stays = is_used[row] & (flat.field("last").to_numpy() - flat.field("first").to_numpy() + 1 >= min_frames)
    offsets = np.r_[0, np.bincount(row[stays], minlength=len(kept)).cumsum()]
    return pa.ListArray.from_arrays(pa.array(offsets, pa.int32()), flat.filter(pa.array(stays)))


def _with_columns(table: pa.Table, **columns: Any) -> pa.Table:
    """The table with these columns added or replaced."""
    return pa.table({**dict(zip(table.column_names, table.columns)), **columns})


def _used_before(out_uri: str) -> _Used | None:
    """What the present selection uses; None if there is none."""
    if not selection.has_selection(out_uri):
        return None
    kept = [np.zeros(0, np.uint64)]
    partial = [np.zeros(0, np.uint64)]
    for rows in selection.iter_row_groups(out_uri, ["clip_id", "keep", "partial_weight"]):
        kept.append(hash_texts(rows["clip_id"].filter(rows["keep"])))
        if "partial_weight" in rows.schema.names:
            partial.append(hash_texts(rows.filter(pc.field("partial_weight") > 0)["clip_id"]))
    return _Used(np.sort(np.concatenate(kept)), np.sort(np.concatenate(partial)))


def _is_among(clip: Hashes, sorted_hashes: UInt64[np.ndarray, " M"]) -> Bool[np.ndarray, " N"]:
    return np.searchsorted(sorted_hashes, clip, "right") > np.searchsorted(sorted_hashes, clip, "left")
