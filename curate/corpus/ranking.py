"""Ranks all clips to drop duplicates, apply caps, and weight them for balance and mixture.

It holds about 100 bytes a clip.
"""

import logging
from collections import Counter
from collections.abc import Iterator
from functools import partial

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from jaxtyping import Bool, Float32, Int8, Int64, UInt64

from ...shared.errors import InputError
from ...shared.process.terminal import number
from ...shared.shards.index import distinct_texts
from ...shared.shards.kept import NAMED_CLIPS
from ...shared.shards.selection import DUPLICATE_OF
from ..check import OUTCOMES
from ..config import Best, CurateRecipe, Duplicates
from ..verdicts.rules import JudgedTable, column
from . import balance, facets, search, withheld
from .duplicates import proposals, stored
from .duplicates.finder import DuplicateFinder
from .duplicates.hashes import follow_to_roots, group_alike
from .similar import Embeddings
from .sorted_rows import Hashes, hash_texts
from .splits import TRAIN

log = logging.getLogger(__name__)

Columns = dict[str, np.ndarray]
_EMBEDDING_CANDIDATES = 3
"""How many of the best clips with a similar embedding a clip is compared with. There may be thousands of them."""


class Corpus:
    """Deduplicates and balances a dataset: the steps of curation that need to see all clips together.

    Balancing limits the number of clips per group, such as per video, and sets sampling weights. Call `add` for every
    batch of clips, then `decide` once, and `close` to free temporary files.
    """

    def __init__(self, dataset_folder: str, recipe: CurateRecipe, *, may_write: bool = False) -> None:
        """Prepares to deduplicate and balance a dataset. `may_write` caches frame comparisons in its folder."""
        self._stored = stored.StoredClips(dataset_folder, may_write=may_write)
        self._recipe = recipe
        self._columns: dict[str, list[np.ndarray]] = {}
        self._ids: list[pa.Array] = []
        self._dataset_codes: dict[str, int] = {}
        self._embeddings = Embeddings()
        self._rejections: list[tuple[np.ndarray, str, pa.Array | None]] = []
        """For each reason: the sorted hashes of the rejected clips, its text, and the IDs of any originals."""
        self._balanced = np.zeros(0, np.uint64), np.zeros(0, np.float32)
        """Sorted hashes of the kept clips, and their factors."""
        self._mixture_factors: dict[str, float] = {}
        self.rejected_by: Counter[str] = Counter()
        self.duplicates = np.zeros((0, 2), np.uint64)
        """The hashes of the pairs of sources that share footage."""

    def close(self) -> None:
        self._embeddings.close()
        self._stored.close()

    def add(
        self,
        judged: JudgedTable,
        clip: Hashes,
        source: Hashes,
        given_splits: Hashes,
        quality: Float32[np.ndarray, " N"],
    ) -> None:
        """Collects the metadata of a batch of clips, for deduplicating and balancing the whole dataset later.

        Clips that the user dropped or held out are collected too, so that their copies can be found. `clip` and
        `source` are hashes that identify each clip and its video. `given_splits` holds any predefined splits.
        """
        table = judged.table
        level = judged.levels()
        why_withheld = withheld.reasons(judged, given_splits)
        is_needed = judged.is_chosen | (why_withheld > 0)
        needed_rows = np.flatnonzero(is_needed)

        config = self._recipe.balance
        embedding_positions = np.full(len(table), -1)
        if "embedding" in table.column_names:
            rows, vectors = search.embeddings(table)
            is_vector_needed = is_needed[rows]
            embedding_positions[rows[is_vector_needed]] = self._embeddings.add(vectors[is_vector_needed])

        groups = {
            facets.column(facet): hash_texts(facets.categorize_clips(table, facet))[needed_rows]
            for facet in (*config.by, *config.max_clips)
        }
        if self._recipe.duplicates is not None:
            self._stored.add(table.select(stored.COLUMNS).take(needed_rows))

        column_names = [
            "clip_id",
            "dataset",
            "phash",
            "caption",
            "caption_source",
            "height",
            "width",
            "num_frames",
            "fps",
        ]
        table = table.select(column_names).take(pa.array(needed_rows)).combine_chunks()
        phash = table["phash"]
        names, indices = distinct_texts(table["dataset"])
        codes = [self._dataset_codes.setdefault(name, len(self._dataset_codes)) for name in names]
        columns = {
            "clip": clip[needed_rows],
            "source": source[needed_rows],
            "is_chosen": judged.is_chosen[needed_rows],
            "copy_rank": rank_copies(judged, given_splits)[needed_rows],
            "withheld": why_withheld[needed_rows],
            "barred_by": withheld.find_forbidden_footage(judged, given_splits)[needed_rows],
            "phash": phash.fill_null(0).to_numpy().astype(np.uint64),
            "has_phash": phash.is_valid().to_numpy(zero_copy_only=False),
            "embedding": embedding_positions[needed_rows].astype(np.int32),
            "level": level[needed_rows],
            "weight": judged.sampling_weights(self._recipe.flagged_weight)[needed_rows],
            "quality": quality[needed_rows],
            "seconds": (table["num_frames"].to_numpy() / table["fps"].to_numpy()).astype(np.float32),
            "fps": table["fps"].to_numpy(),
            "faults": _rank_labels_and_caption(table, level[needed_rows] > OUTCOMES.index(self._recipe.keep)),
            "pixels": table["height"].fill_null(0).to_numpy() * table["width"].fill_null(0).to_numpy(),
            "bitrate": np.nan_to_num(column(judged.table, "bitrate")[needed_rows]),
            "dataset": np.array(codes, np.int32)[indices],
        }

        for name, values in (columns | groups).items():
            self._columns.setdefault(name, []).append(values)
        self._ids += table["clip_id"].chunks

    def decide(self) -> None:
        """Rejects duplicates and clips beyond the size limit of a group or the dataset, and computes sampling weights.

        Raises InputError if the requested dataset mixture names a dataset of which no clip is kept.
        """
        columns = {name: np.concatenate(self._columns.pop(name)) for name in list(self._columns)}  # frees each at once
        recipe = self._recipe
        level = columns["level"]
        passes_checks = level <= OUTCOMES.index(recipe.keep)
        used = _choose_one_row_per_clip(columns)

        if recipe.duplicates is not None:
            self._reject_duplicates(columns, used, recipe.duplicates)
        self._ids.clear()

        for facet, max_clips in recipe.balance.max_clips.items():
            rows = _rank_rows(used, columns["clip"], -columns["quality"], level)
            beyond = rows[balance.beyond_cap(columns[facets.column(facet)][rows], max_clips)]
            self._reject(columns, used, beyond, f"balance: more than {max_clips} clips have its {facet}")
        kept = used & passes_checks
        self._keep_best(columns, kept, recipe.best)

        weight = columns["weight"].astype(np.float64) * kept
        if recipe.balance.by and kept.any():
            rows = _rank_rows(kept, columns["clip"])
            groups = [columns[facets.column(facet)][rows] for facet in recipe.balance.by]
            factors = balance.compute_balancing_factors(weight[rows], groups, recipe.balance.max_factor)
            self._balanced = columns["clip"][rows], factors.astype(np.float32)
            weight[rows] *= factors

        # Scale each dataset's total weight to its share of the mixture.
        dataset_weights = {
            name: float(weight[columns["dataset"] == code].sum()) for name, code in self._dataset_codes.items()
        }
        for name in recipe.mixture:
            if not dataset_weights.get(name):
                kept_datasets = sorted(name for name, number in dataset_weights.items() if number)
                available = ", ".join(kept_datasets) or "none at all"
                raise InputError(
                    f"mixture: asks for {name}, but no clip of that dataset is kept. "
                    f"Datasets with kept clips: {available}."
                )
        shares = sum(recipe.mixture.values())
        total = sum(dataset_weights.values())
        self._mixture_factors = {n: share / shares * total / dataset_weights[n] for n, share in recipe.mixture.items()}

    def rejections(self, clip: Hashes) -> Iterator[tuple[int, str]]:
        """Yields (index in `clip`, reason) for each of these clip hashes that `decide` rejected."""
        for hashes, reason, originals in self._rejections:
            rows, indices = _search_sorted_hashes(hashes, clip)
            ids = [""] * len(rows) if originals is None else originals.take(pa.array(indices)).to_pylist()
            yield from ((row, reason + original) for row, original in zip(rows.tolist(), ids))

    def factors(self, clip: Hashes, datasets: pa.ChunkedArray) -> Float32[np.ndarray, " N"]:
        """Returns the factor by which balance and mixture scale each clip's weight, or 1 if neither applies."""
        names, codes = distinct_texts(datasets)
        factors = np.array([self._mixture_factors.get(name, 1.0) for name in names], np.float32)[codes]
        rows, indices = _search_sorted_hashes(self._balanced[0], clip)
        factors[rows] *= self._balanced[1][indices]
        return factors

    def _keep_best(self, columns: Columns, kept: Bool[np.ndarray, " N"], best: Best) -> None:
        """Rejects the clips of the lowest quality, so that the rest fit the limits `best.clips` and `best.hours`."""
        for amount, unit, size in ((best.clips, "clips", 1.0), (best.hours, "hours", columns["seconds"] / 3600)):
            if amount is not None:
                rows = _rank_rows(kept, columns["clip"], -columns["quality"])
                total = np.broadcast_to(size, kept.shape)[rows].cumsum(dtype=np.float64)
                self._reject(columns, kept, rows[total > amount], f"best: not among the best {amount:.10g} {unit}")

    def _reject_duplicates(self, columns: Columns, kept: np.ndarray, config: Duplicates) -> None:
        """Searches the dataset for duplicate clips, and sets the mask `kept` to False for all but the best copy.

        Copies of held-out clips, and of clips that the user dropped, may be rejected too. Candidates are found by
        perceptual hashes, thumbnails and embeddings, and verified on their frames where those are stored. The pairs of
        videos that share footage are saved in `self.duplicates`.
        """
        source = columns["clip" if config.within_source else "source"]
        is_candidate = (kept | ~columns["is_chosen"]) & (columns["has_phash"] | (columns["embedding"] >= 0))
        if len(np.unique(source[is_candidate])) < 2:
            return

        self._stored.finish(is_candidate)
        order_by = partial(_rank_duplicates, columns, is_candidate)
        finder = DuplicateFinder(
            self._stored, order_by, source, columns["fps"], columns["withheld"], columns["barred_by"]
        )

        rows = finder.list_remaining(columns["has_phash"])
        group = group_alike(columns["phash"][rows], config.max_distance_bits)
        finder.examine_withheld(rows, group)
        is_allowed = finder.barred[rows] == 0
        finder.examine(rows[is_allowed][proposals.pair_with_group_leaders(group[is_allowed], 1)])

        finder.search_sketches()

        if config.min_similarity is not None:
            rows = finder.list_remaining(columns["embedding"] >= 0)
            positions = columns["embedding"][rows].astype(np.int64)
            alike = self._embeddings.find_originals(positions, source[rows], config.min_similarity)
            parent = np.where(alike >= 0, alike, np.arange(len(rows)))
            group = follow_to_roots(parent)
            finder.examine_withheld(rows, group, may_be_cropped=True)
            leaders = proposals.pair_with_group_leaders(group, _EMBEDDING_CANDIDATES)
            finder.examine(np.r_[rows[leaders], np.c_[rows, rows[parent]]], may_be_cropped=True)

        if errors := self._stored.errors:
            log.warning(
                f"Could not check {number(len(errors), 'unreadable clip')} for duplicates, so duplicates may remain. "
                f"The first error was: {errors[min(errors)]}"
            )
        # Two dropped clips relate no videos: they may be a title that a whole channel shares.
        self.duplicates = columns["source"][finder.overlaps[kept[finder.overlaps].any(axis=1)]]
        self._reject_and_report_matches(columns, kept, finder)

    def _reject_and_report_matches(self, columns: Columns, kept: np.ndarray, finder: DuplicateFinder) -> None:
        """Rejects the duplicate clips that `finder` has found, by setting the mask `kept` to False for them.

        A clip is rejected as a copy of a better clip, of a held-out clip, or of one that the user dropped. A warning
        tells the user about any clip that shares footage with a dropped one.
        """
        shows_dropped = np.flatnonzero(finder.barred & withheld.DROPPED)
        for is_match, reason in (
            (finder.barred & withheld.DROPPED, "dropped: shows footage of "),
            (finder.barred, "splits: shows held-out footage of "),
            (finder.original >= 0, DUPLICATE_OF),
        ):
            rows = np.flatnonzero(kept & (is_match > 0))
            self._reject(columns, kept, rows, reason, finder.original[rows])

        pairs = np.c_[shows_dropped, finder.original[shows_dropped]]
        self._warn_about_matches(
            pairs,
            "Also dropped {} with the same footage as clips that you dropped",
            "To restore a clip, mark it as `keep` in the report.",
        )

        pairs = np.concatenate([finder.overlaps, finder.overlaps[:, ::-1]])
        is_withheld = columns["withheld"][pairs[:, 1]] & (withheld.DROPPED | withheld.UNLICENSED) > 0
        pairs = pairs[kept[pairs[:, 0]] & is_withheld]
        self._warn_about_matches(
            pairs,
            "Kept {} with the same footage as clips that you or a licence filter dropped",
            "To drop such a clip too, add it to your `drop_list`.",
        )

    def _warn_about_matches(self, pairs: proposals.Pairs, template: str, advice: str) -> None:
        """Logs a warning about clips that share footage with other clips, with the IDs of a few examples.

        Each pair has the row of a clip and that of its match. `template` has a placeholder for the number of clips.
        """
        if not len(pairs):
            return
        ids = pa.chunked_array(self._ids, pa.string())
        named = sorted(set(zip(ids.take(pairs[:, 0]).to_pylist(), ids.take(pairs[:, 1]).to_pylist())))[:NAMED_CLIPS]
        examples = ", ".join(f"{clip} (matches {other})" for clip, other in named)
        clips = number(len(np.unique(pairs[:, 0])), "clip")
        log.warning(f"{template.format(clips)}, such as {examples}. {advice}")

    def _reject(
        self, columns: Columns, kept: np.ndarray, rows: np.ndarray, reason: str, originals: np.ndarray | None = None
    ) -> None:
        """Sets the mask `kept` to False at `rows`, and records why these clips are rejected.

        For duplicates, `originals` has the row of each one's original, whose ID is appended to the reason.
        """
        if not len(rows):
            return

        order = np.argsort(columns["clip"][rows], kind="stable")
        ids = None
        if originals is not None:
            ids = pa.chunked_array(self._ids, pa.string()).take(pa.array(originals[order])).combine_chunks()

        self._rejections.append((columns["clip"][rows[order]], reason, ids))
        self.rejected_by[reason.partition(":")[0]] += len(rows)
        kept[rows] = False


def rank_copies(judged: JudgedTable, given_splits: Hashes) -> Int8[np.ndarray, " N"]:
    """Computes the rank that decides which copy is used if a clip is stored in several shards. The lowest one wins.

    As among duplicates, a copy that passes the filters comes first, then a held-out one, and then the best verdict.
    """
    split = np.minimum(given_splits, TRAIN).astype(np.int8)
    criteria = (~judged.is_chosen, split, judged.levels())
    return np.ravel_multi_index(criteria, (2, TRAIN + 1, len(OUTCOMES))).astype(np.int8)


def _choose_one_row_per_clip(columns: Columns) -> Bool[np.ndarray, " N"]:
    """Marks the rows that pass the filters. Of a clip that is stored in several shards, only the best row is marked.

    Such a clip would otherwise be rejected as its own duplicate. `SortedRows` prefers the same row.
    """
    rows = _rank_rows(columns["is_chosen"], columns["copy_rank"])
    _, first_of_each_clip = np.unique(columns["clip"][rows], return_index=True)
    is_used = np.zeros_like(columns["is_chosen"])
    is_used[rows[first_of_each_clip]] = True
    return is_used


def _rank_rows(is_chosen: Bool[np.ndarray, " N"], *keys: np.ndarray) -> Int64[np.ndarray, " M"]:
    """Returns the indices of the chosen rows, sorted by the keys.

    As in `np.lexsort`, the last key is the primary one.
    """
    rows = np.flatnonzero(is_chosen)
    return rows[np.lexsort([key[rows] for key in keys])]


def _search_sorted_hashes(
    hashes: UInt64[np.ndarray, " K"], clip: Hashes
) -> tuple[Int64[np.ndarray, " M"], Int64[np.ndarray, " M"]]:
    """Looks up clip hashes in a sorted array, and returns the matches' indices in `clip` and in `hashes`."""
    indices = np.searchsorted(hashes, clip)
    rows = np.flatnonzero(np.searchsorted(hashes, clip, "right") > indices)
    return rows, indices[rows]


def _rank_duplicates(
    columns: Columns, is_candidate: Bool[np.ndarray, " N"], source_pixels: np.ndarray
) -> Int64[np.ndarray, " M"]:
    """Ranks clips from best to worst, to decide which of several duplicates is kept. Returns their row indices.

    Clips that pass the user's filters come first, and among them the held-out ones. Ties are broken by the quality of
    labels and caption, and then by criteria such as resolution and bit rate.
    """
    is_chosen = is_candidate & columns["is_chosen"]
    source = np.unique(columns["source"], return_inverse=True)[1]
    source_seconds = np.bincount(source, columns["seconds"] * is_chosen).astype(np.float32)[source]

    keys = (
        ~is_chosen,
        columns["withheld"] & withheld.HELD_OUT == 0,
        columns["faults"],
        -source_pixels,
        columns["level"],
        -columns["pixels"],
        -source_seconds,
        -columns["bitrate"],
    )
    return _rank_rows(is_candidate, columns["clip"], columns["source"], *reversed(keys))


def _rank_labels_and_caption(table: pa.Table, is_partial: np.ndarray) -> Int8[np.ndarray, " N"]:
    """Computes a penalty that helps to decide which of several duplicate clips is kept. The lowest one wins.

    Unreliable labels cost the most, then a missing caption, and then a caption that a model wrote.
    """
    has_caption, is_by_model = (
        pc.greater(pc.utf8_length(table[name]), 0).fill_null(False).to_numpy()  # pyright: ignore[reportAttributeAccessIssue]
        for name in ("caption", "caption_source")
    )
    return (4 * is_partial + 2 * ~has_caption + is_by_model).astype(np.int8)
