"""The steps of curation that need to see all clips together: duplicates, splits, withheld footage, caps and weights.

It holds about 150 bytes a clip.
"""

import logging
from functools import partial

import numpy as np
import pyarrow as pa
from jaxtyping import Bool, Float32, Int64

from ...shared.process.terminal import number
from ...shared.shards import fingerprints, undecided
from ...shared.shards.index import distinct_texts
from ...shared.shards.kept import NAMED_CLIPS
from ...shared.shards.selection import DUPLICATE_OF
from ...shared.shards.stored_frames import COLUMNS, MapBatches
from ..check import OUTCOMES
from ..config import Best, CurateRecipe, Duplicates
from ..verdicts import not_copies
from ..verdicts.not_copies import NotCopies
from ..verdicts.rules import JudgedTable, column
from . import balance, facets, ranking, search, withheld
from .duplicates.finder import DuplicateFinder
from .duplicates.proposals import Pairs
from .duplicates.stored import StoredClips
from .duplicates.videos import find_duplicate_videos
from .footage.datasets import find_barred
from .footage.search import NO_PAIRS, Masks
from .lookup import search_sorted_hashes
from .ranking import Columns, rank_rows
from .rejections import Rejections
from .similar import Embeddings
from .sorted_rows import Hashes, hash_texts
from .splits import TRAIN, Splitter

log = logging.getLogger(__name__)

Mask = Bool[np.ndarray, " N"]
_METADATA = ("dataset", "caption", "caption_source", "height", "width", "num_frames", "fps")


class Corpus:
    """Decides which clips are dropped because of other clips, and how often the remaining ones are sampled.

    Call `add` for every batch of clips, then `decide` once, and `close` to free temporary files.
    """

    def __init__(
        self,
        dataset_folder: str,
        recipe: CurateRecipe,
        denied: NotCopies,
        *,
        may_write: bool = False,
        map_batches: MapBatches | None = None,
    ) -> None:
        """Prepares to curate a dataset. `may_write` caches frame comparisons in its folder; `map_batches` runs them."""
        self._dataset_folder = dataset_folder
        self._stored = StoredClips(dataset_folder, may_write=may_write, map_batches=map_batches)
        self._recipe = recipe
        self._denied = denied
        self._undecided_ids = undecided.clip_ids(dataset_folder)
        self._max_distance_bits = (recipe.duplicates or Duplicates()).max_distance_bits
        self._batches: dict[str, list[np.ndarray]] = {}
        self._columns: Columns = {}
        self._dataset_codes: dict[str, int] = {}
        self._embeddings = Embeddings()
        self._balanced = np.zeros(0, np.uint64), np.zeros(0, np.float32)
        """Sorted hashes of the training clips, and their factors."""
        self._mixture_factors: dict[str, float] = {}
        self.rejections = Rejections()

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
        """Collects the metadata of a batch's labeled clips, including dropped ones, whose footage may bar others.

        `clip` and `source` are hashes that identify each clip and its video. `given_splits` has predefined splits.
        """
        rows = np.flatnonzero(judged.annotated())
        self._stored.add(judged.table.select(COLUMNS).take(rows), self._dataset_folder)

        level = judged.levels()
        passes_checks = level <= OUTCOMES.index(self._recipe.keep)
        is_unlicensed = judged.is_rejected_by("licences")
        is_withheld = judged.is_unwanted | is_unlicensed | (given_splits < TRAIN)
        is_compared = judged.annotated() & (judged.is_chosen | is_withheld)
        whole_weight = judged.sampling_weights(self._recipe.flagged_weight)
        columns = {
            "clip": clip,
            "source": source,
            "given": given_splits,
            "is_stored": judged.annotated(),
            "is_chosen": judged.is_chosen,
            "is_allowed": judged.is_allowed | judged.is_chosen,
            "is_unwanted": judged.is_unwanted,
            "is_unlicensed": is_unlicensed,
            "is_compared": is_compared,
            "passes_checks": passes_checks,
            "copy_rank": ranking.rank_copies(judged, given_splits),
            "embedding": self._store_embeddings(judged.table, is_compared),
            "level": level,
            "weight": np.where(passes_checks, whole_weight, np.float32(self._recipe.partial_weight)),
            "quality": quality,
            "bitrate": np.nan_to_num(column(judged.table, "bitrate")),
        }
        for facet in (*self._recipe.balance.by, *self._recipe.balance.max_clips):
            columns[facets.column(facet)] = hash_texts(facets.categorize_clips(judged.table, facet))
        columns = {name: values[rows] for name, values in columns.items()}

        table = judged.table.select(_METADATA).take(rows).combine_chunks()
        names, indices = distinct_texts(table["dataset"])
        codes = [self._dataset_codes.setdefault(name, len(self._dataset_codes)) for name in names]
        ids = judged.table["clip_id"].take(rows).to_pylist()
        columns |= {
            "is_undecided": np.array([clip_id in self._undecided_ids for clip_id in ids], bool),
            "seconds": (table["num_frames"].to_numpy() / table["fps"].to_numpy()).astype(np.float32),
            "faults": ranking.rank_labels_and_caption(table, ~passes_checks[rows]),
            "pixels": table["height"].fill_null(0).to_numpy() * table["width"].fill_null(0).to_numpy(),
            "dataset": np.array(codes, np.int32)[indices],
        }
        for name, values in columns.items():
            self._batches.setdefault(name, []).append(values)

    def _store_embeddings(self, table: pa.Table, is_wanted: Mask) -> np.ndarray:
        """Stores the embeddings of the wanted clips, and returns each clip's position among them, or -1."""
        positions = np.full(len(table), -1, np.int32)
        if "embedding" in table.column_names:
            rows, vectors = search.embeddings(table)
            positions[rows[is_wanted[rows]]] = self._embeddings.add(vectors[is_wanted[rows]])
        return positions

    def decide(self, splitter: Splitter) -> None:
        """Has `splitter` assign the splits, rejects clips because of other clips, and computes the sampling weights.

        Raises InputError if the requested mixture names a dataset of which no clip is usable.
        """
        columns = self._columns = self._concatenate_batches()
        is_representative = ranking.choose_one_row_per_clip(columns)
        used = is_representative & columns["is_chosen"]

        # The duplicates decide which videos share a split, and the splits decide which footage is held out.
        finder = self._search_duplicates(used)
        seconds = columns["seconds"] * is_representative
        duplicate_videos = find_duplicate_videos(finder, columns["source"], seconds, used)
        splitter.decide(duplicate_videos, columns["source"][used & columns["passes_checks"]])
        splits = splitter.choose(columns["source"], columns["given"])

        barred = self._reject_withheld_footage(is_representative, splits, finder.overlaps)
        used[barred] = False
        finder.exclude(barred, self._max_distance_bits)
        duplicates = np.flatnonzero(used & (finder.original >= 0))
        duplicates = duplicates[~self._is_denied(np.c_[duplicates, finder.original[duplicates]])]
        self._reject(duplicates, DUPLICATE_OF, finder.original[duplicates])
        used[duplicates] = False
        self._stored.warn_of_unreadable_clips()
        self._warn_of_unlicensed_copies(used, finder.overlaps)

        self._apply_caps(used)
        self._compute_factors(used, splits == TRAIN)

    def _concatenate_batches(self) -> Columns:
        """Returns the columns of all clips, followed by rows of zeros for the removed clips."""
        removed = fingerprints.read_removed(self._dataset_folder)
        self._stored.add(removed, None)
        self._stored.finish()
        names = list(self._batches)  # each is freed at once
        return {name: np.pad(np.concatenate(self._batches.pop(name)), (0, len(removed))) for name in names}

    def _search_duplicates(self, used: Mask) -> DuplicateFinder:
        """Searches for duplicates among the clips in use and those that are withheld, unless that is switched off."""
        columns = self._columns
        config = self._recipe.duplicates
        source = columns["clip" if config and config.within_source else "source"]
        is_candidate = columns["is_compared"] & (used | ~columns["is_chosen"])
        is_candidate &= self._stored.has_phash | (columns["embedding"] >= 0)
        order_by = partial(ranking.rank_duplicates, columns, is_candidate)
        if config is None or len(np.unique(source[is_candidate])) < 2:
            return DuplicateFinder(self._stored, order_by, source)

        self._stored.add_missing_sketches(is_candidate)
        finder = DuplicateFinder(self._stored, order_by, source)
        finder.search(config.max_distance_bits, is_candidate)
        if config.min_similarity is not None:
            finder.search_embeddings(self._embeddings, columns["embedding"], config.min_similarity)
        return finder

    def _reject_withheld_footage(self, is_representative: Mask, splits: Hashes, overlaps: Pairs) -> np.ndarray:
        """Rejects the clips that show removed, dropped or held-out footage, and returns their rows."""
        columns = self._columns
        why_withheld = withheld.mark_withheld(~columns["is_stored"], columns["is_unwanted"], splits)
        if self._recipe.duplicates is None:
            why_withheld &= withheld.REMOVED
        barred_by = withheld.mark_forbidden(columns["is_allowed"] & is_representative, splits)
        pairs = self._search_footage(why_withheld, barred_by, overlaps)
        pairs = pairs[np.argsort(columns["clip"][pairs[:, 1]], kind="stable")]

        barred = NO_PAIRS[:, 0]
        for bits, reason in withheld.REASONS.items():
            applies = barred_by[pairs[:, 0]] & why_withheld[pairs[:, 1]] & bits > 0
            matches = pairs[applies & ~np.isin(pairs[:, 0], barred)]
            rows, first = np.unique(matches[:, 0], return_index=True)
            self._reject(rows, reason, matches[first, 1])
            barred = np.r_[barred, rows]
            if bits == withheld.DROPPED:
                self._warn_about_matches(
                    matches[first],
                    "Also dropped {} with the same footage as clips that you dropped",
                    not_copies.advise(self._dataset_folder),
                )
        return barred

    def _search_footage(self, why_withheld: Masks, barred_by: Masks, overlaps: Pairs) -> Pairs:
        """Returns pairs of a barred clip and a withheld clip, without the matches that the user has denied.

        The search may stop at a clip's first match. It is therefore repeated without each denied original, which could
        otherwise hide a true one.
        """
        pairs = find_barred(self._stored, why_withheld, barred_by, self._max_distance_bits, overlaps)

        def find_denied(matches: Pairs) -> Pairs:
            deniable = matches[why_withheld[matches[:, 1]] & (withheld.REMOVED | withheld.DROPPED) > 0]
            return deniable[self._is_denied(deniable)]

        for row in np.unique(find_denied(pairs)[:, 0]):
            remaining = why_withheld.copy()
            of_clip = barred_by * (np.arange(len(barred_by)) == row)
            matches = pairs[pairs[:, 0] == row]
            while len(denied := find_denied(matches)):
                remaining[denied[:, 1]] = 0
                matches = find_barred(self._stored, remaining, of_clip, self._max_distance_bits, overlaps)
            pairs = np.concatenate([pairs[pairs[:, 0] != row], matches])
        return pairs

    def _is_denied(self, pairs: Pairs) -> Mask:
        """Marks the pairs of a clip and its supposed original of which the user has said that they differ."""
        if not self._denied.clip_ids:
            return np.zeros(len(pairs), bool)
        clips, originals = map(self._stored.ids_of, pairs.astype(np.int64).T)
        return np.array(list(map(self._denied.denies, clips, originals)), bool)

    def _warn_of_unlicensed_copies(self, used: Mask, overlaps: Pairs) -> None:
        """Reports the clips in use that share footage with a clip whose licence is not allowed. Each has its own."""
        pairs = np.concatenate([overlaps, overlaps[:, ::-1]])
        self._warn_about_matches(
            pairs[used[pairs[:, 0]] & self._columns["is_unlicensed"][pairs[:, 1]]],
            "Kept {} with the same footage as clips that a licence filter dropped",
            "If such a clip's own licence is wrong, add it to your `drop_list`.",
        )

    def _warn_about_matches(self, pairs: Pairs, template: str, advice: str) -> None:
        """Logs a warning about clips that share footage with other clips, with the IDs of a few examples.

        Each pair has the row of a clip and that of its match. `template` has a placeholder for the number of clips.
        """
        if not len(pairs):
            return
        named = sorted(set(zip(self._stored.ids_of(pairs[:, 0]), self._stored.ids_of(pairs[:, 1]))))[:NAMED_CLIPS]
        examples = ", ".join(f"{clip} (matches {other})" for clip, other in named)
        clips = number(len(np.unique(pairs[:, 0])), "clip")
        log.warning(f"{template.format(clips)}, such as {examples}. {advice}")

    def _apply_caps(self, used: Mask) -> None:
        """Rejects the clips beyond the limits `balance.max_clips` and `best`, and clears them in the mask `used`."""
        columns = self._columns

        def reject(rows: Int64[np.ndarray, " M"], reason: str) -> None:
            self._reject(rows, reason)
            used[rows] = False

        for facet, max_clips in self._recipe.balance.max_clips.items():
            rows = rank_rows(used, columns["clip"], -columns["quality"], columns["level"])
            is_beyond = balance.beyond_cap(columns[facets.column(facet)][rows], max_clips)
            reject(rows[is_beyond], f"balance: more than {max_clips} clips have its {facet}")

        best = self._recipe.best
        if best != Best():
            reject(np.flatnonzero(used & ~columns["passes_checks"]), "best: takes no clip that failed a check")
        for amount, unit, size in ((best.clips, "clips", 1.0), (best.hours, "hours", columns["seconds"] / 3600)):
            if amount is not None:
                rows = rank_rows(used, columns["clip"], -columns["quality"])
                total = np.broadcast_to(size, used.shape)[rows].cumsum(dtype=np.float64)
                reject(rows[total > amount], f"best: not among the best {amount:.10g} {unit}")

    def _reject(self, rows: np.ndarray, reason: str, originals: np.ndarray | None = None) -> None:
        """Records why these clips are rejected. `originals` has the rows of the clips whose IDs end the reasons."""
        ids = None if originals is None else self._stored.ids_of(originals.astype(np.int64))
        self.rejections.add(self._columns["clip"][rows], reason, ids)

    def _compute_factors(self, used: Mask, is_training: Mask) -> None:
        """Computes the factors of `balance.by` and `mixture` over the clips that training samples, whole or in part."""
        columns = self._columns
        config = self._recipe.balance
        is_usable = used & (columns["weight"] > 0)
        rows = rank_rows(is_usable & is_training, columns["clip"])
        weights = columns["weight"][rows].astype(np.float64)

        if config.by and len(rows):
            groups = [columns[facets.column(facet)][rows] for facet in config.by]
            factors = balance.compute_balancing_factors(weights, groups, config.max_factor)
            self._balanced = columns["clip"][rows], factors.astype(np.float32)
            weights *= factors

        sums = np.bincount(columns["dataset"][rows], weights, minlength=len(self._dataset_codes))
        usable_codes = np.unique(columns["dataset"][is_usable])
        dataset_weights = {
            name: float(sums[code]) for name, code in self._dataset_codes.items() if code in usable_codes
        }
        self._mixture_factors = balance.compute_mixture_factors(dataset_weights, self._recipe.mixture)

    def factors(self, clip: Hashes, datasets: pa.ChunkedArray) -> Float32[np.ndarray, " N"]:
        """Returns the factor by which balance and mixture scale each clip's weight, or 1 if neither applies."""
        names, codes = distinct_texts(datasets)
        factors = np.array([self._mixture_factors.get(name, 1.0) for name in names], np.float32)[codes]
        rows, indices = search_sorted_hashes(self._balanced[0], clip)
        factors[rows] *= self._balanced[1][indices]
        return factors
