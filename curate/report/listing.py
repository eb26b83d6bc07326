"""Chooses the clips that the report lists: a random sample, and those where a look pays most.

Each group ranks the labeled clips, and the groups take turns at adding their next clip. A reviewed clip is ranked as
if it had no review, so that it stays where the person found it.
"""

from collections import defaultdict
from collections.abc import Mapping
from itertools import cycle
from typing import NamedTuple, cast

import numpy as np
import pyarrow as pa
from jaxtyping import Float

from ...shared import shards
from ...shared.shards import undecided
from ...shared.shards.index import VERSION, WORDS
from ...shared.shards.row_types import SelectionRow
from ...shared.shards.selection import USABILITY, iter_row_groups
from ..check import OUTCOMES, Check, Threshold, thresholds_of
from ..checks import Checks
from ..config import CurateRecipe
from ..corpus.sorted_rows import hash_texts
from ..verdicts import model_record, quality, reviews, rules


class Group(NamedTuple):
    """One way in which clips are chosen for the list."""

    title: str
    about: str


GROUPS = {
    "random": Group("Random sample", "A fair sample of the labeled clips. Only this group describes the dataset."),
    "best": Group("Best scores", "The clips with the highest quality score. The checks can miss a wrong label."),
    "near": Group("Near a threshold", "Clips that barely passed or barely failed a check."),
    "flagged": Group("Flagged", "A random sample of the clips that have a suspicious score, but fail no check."),
    "failed": Group("Rejected before review", "A random sample of the clips that are not kept if reviews are ignored."),
}
NEAR = 0.25
"""How far a score may be from its threshold to be near it, as a fraction of the error that the threshold allows."""
BEST_SHARE = 0.25
"""The largest share of the passing clips that count as the best."""
_TURNS = ("random", "best", "random", "near", "random", "flagged", "random", "failed")
_RANKED_BY = ["clip_id", "source", "dataset", "shard", "outcome", "reasons", "quality", "work_key"]
_COLUMNS = [
    *("clip_id", "source", "keep", "outcome", "reasons", "width", "height", "work_key", "shard", "parts"),
    *("caption", "num_frames", VERSION, *WORDS.names, *USABILITY.names),
]


class ListedClip(NamedTuple):
    """A clip of the report's list."""

    row: SelectionRow
    groups: tuple[str, ...]
    near: str
    """In the group `near`, the score that is close to its threshold."""
    quality: float
    """The quality score that the clip has without its review."""


def choose(dataset_folder: str, recipe: CurateRecipe, scores: pa.Table | None) -> list[ListedClip]:
    """Chooses up to `report.clips` clips of a curated dataset, and returns them in the order of the choice.

    All come from a random sample of `report.sample` clips, so a larger dataset costs little more. The clips near a
    threshold are sought among those in `scores`. Clips without labels are listed if there is room.
    """
    if not recipe.report.clips:
        return []
    sample = _Sample(dataset_folder, max(recipe.report.sample, recipe.report.clips))
    if not sample.size:
        return []
    table = sample.read(_RANKED_BY, np.arange(sample.size))
    labeled = np.flatnonzero(table["work_key"].is_valid())

    position_of = dict(zip(table["clip_id"].to_pylist(), labeled.tolist()))
    outcomes, qualities = _judge_without_reviews(dataset_folder, recipe, table, position_of)
    passing = labeled[(outcomes[labeled] != "fail") & (qualities[labeled] > 0)]
    near = {} if scores is None else _find_near(table, position_of, scores, recipe)
    rankings = {
        "random": labeled,
        "best": passing[np.argsort(-qualities[passing], kind="stable")][: int(np.ceil(BEST_SHARE * len(passing)))],
        "near": np.array(list(near), int),
        "flagged": labeled[outcomes[labeled] == "flag"],
        "failed": labeled[outcomes[labeled] == "fail"],
    }

    groups = _take_turns(rankings, recipe.report.clips)
    unlabeled = range(len(labeled), sample.size)[: recipe.report.clips - len(groups)]
    groups |= {position: ["failed"] for position in unlabeled}
    rows = sample.read(_COLUMNS, np.array(list(groups))).to_pylist()
    return [
        ListedClip(
            row=cast(SelectionRow, row),
            groups=tuple(filter(names.count, GROUPS)),
            near=near[position] if "near" in names else "",
            quality=float(qualities[position]),
        )
        for row, (position, names) in zip(rows, groups.items())
    ]


class _Sample:
    """Some rows of a selection in a random order, those with labels first. It leaves out the `undecided` clips."""

    def __init__(self, dataset_folder: str, max_size: int) -> None:
        self._dataset_folder = dataset_folder
        undecided_ids = undecided.clip_ids(dataset_folder)
        places, hashes, lacks_labels = np.zeros((0, 2), int), np.zeros(0, np.uint64), np.zeros(0, bool)
        for group, batch in enumerate(iter_row_groups(dataset_folder, ["clip_id", "work_key"])):
            rows = np.flatnonzero([clip_id not in undecided_ids for clip_id in batch["clip_id"].to_pylist()])
            places = np.r_[places, np.c_[np.full_like(rows, group), rows]]
            hashes = np.r_[hashes, hash_texts(batch["clip_id"])[rows]]
            lacks_labels = np.r_[lacks_labels, np.asarray(batch["work_key"].is_null())[rows]]
            first = np.lexsort((hashes, lacks_labels))[:max_size]
            places, hashes, lacks_labels = places[first], hashes[first], lacks_labels[first]
        self._places = places
        """The row group of each clip, and its row in that group."""
        self.size = len(places)

    def read(self, columns: list[str], positions: np.ndarray) -> pa.Table:
        """Reads the clips at these positions of the sample, from only the row groups that have them."""
        group_of, rows = self._places[positions].T
        groups = np.unique(group_of).tolist()
        batches = iter_row_groups(self._dataset_folder, columns, groups)
        table = pa.Table.from_batches([batch.take(rows[group_of == group]) for group, batch in zip(groups, batches)])
        return table.take(np.argsort(np.argsort(group_of, kind="stable")))


def _take_turns(rankings: Mapping[str, np.ndarray], number: int) -> dict[int, list[str]]:
    """Lets the groups add their next clips until `number` are listed, and returns the groups of each listed clip.

    A group has the first clips of its ranking, without a gap, which keeps the random samples fair.
    """
    waiting = {name: iter(ranking[:number].tolist()) for name, ranking in rankings.items()}
    groups = defaultdict[int, list[str]](list)
    for name in cycle(_TURNS):
        if not waiting:
            break
        if name in waiting:
            position = next(waiting[name], None)
            if position is None or (len(groups) == number and position not in groups):
                del waiting[name]
            else:
                groups[position].append(name)
    return dict(groups)


def _judge_without_reviews(
    dataset_folder: str, recipe: CurateRecipe, table: pa.Table, position_of: Mapping[str, int]
) -> tuple[np.ndarray, Float[np.ndarray, " N"]]:
    """Returns the outcome and the quality that each clip of the table would have without its review."""
    outcomes = np.array(table["outcome"].to_pylist(), str)
    qualities = table["quality"].fill_null(0).to_numpy().copy()
    reviewed = position_of.keys() & reviews.read_stored(dataset_folder).by_clip.keys()
    if not reviewed:
        return outcomes, qualities

    tars = {table["shard"][position_of[clip_id]].as_py().rpartition("/")[2] for clip_id in reviewed}
    indexes = shards.iter_index(dataset_folder, {*rules.columns(recipe), *quality.COLUMNS}, tars=tars)
    rows = [index.filter([clip_id in reviewed for clip_id in index["clip_id"].to_pylist()]) for index in indexes]
    index = pa.concat_tables(rows, promote_options="default").combine_chunks()
    judged = rules.judge(model_record.ModelRecord(dataset_folder, recipe).add_to(index), recipe)
    quality.reject_accumulated_errors(judged, recipe)

    positions = [position_of[clip_id] for clip_id in judged.table["clip_id"].to_pylist()]
    qualities[positions] = quality.quality(judged, recipe)
    outcomes[positions] = np.array(OUTCOMES)[judged.levels()]

    # What lists and other clips hold against a clip is not in its index row.
    for position, reasons in zip(positions, table["reasons"].take(positions).to_pylist()):
        if any(reason.partition(":")[0] not in ("review", *Checks.model_fields) for reason in reasons):
            outcomes[position] = "fail"
    return outcomes, qualities


def _find_near(
    table: pa.Table, position_of: Mapping[str, int], scores: pa.Table, recipe: CurateRecipe
) -> dict[int, str]:
    """Describes the worst score of each clip in which it is near its failure threshold, the nearest first."""
    positions = np.array([position_of.get(clip_id, -1) for clip_id in scores["clip_id"].to_pylist()], int)
    scores, positions = scores.filter(positions >= 0), positions[positions >= 0]

    worst = np.full(len(scores), -np.inf)
    deciding = np.zeros(len(scores), int)
    gates: list[tuple[str, float, np.ndarray]] = []
    for checks, rows in rules.group_rows_by_thresholds(table.select(["source", "dataset"]).take(positions), recipe):
        for _, check in checks:
            for score, thresholds in thresholds_of(check).items():
                for threshold in (threshold for threshold in thresholds.active() if threshold.effect == "fail"):
                    values = rules.column(scores, score)
                    excess = _measure_excess(values, check, threshold)
                    worse = rows[excess[rows] > worst[rows]]
                    worst[worse], deciding[worse] = excess[worse], len(gates)
                    gates.append((score, threshold.value, values))

    near = {}
    for row in np.argsort(np.abs(worst), kind="stable")[: recipe.report.clips]:
        if abs(worst[row]) <= NEAR:
            score, limit, values = gates[deciding[row]]
            near[int(positions[row])] = f"{score} {values[row]:.3g}, threshold {limit:g}"
    return near


def _measure_excess(values: np.ndarray, check: Check, threshold: Threshold) -> Float[np.ndarray, " N"]:
    """Returns how far scores are beyond a threshold, as a fraction of the error that it allows. Negative ones pass."""
    excess = values - threshold.value if threshold.side == "above" else threshold.value - values
    is_share_of_good = check.is_confidence and threshold.side == "below" and threshold.value < 1
    allowed = 1 - threshold.value if is_share_of_good else abs(threshold.value)
    return excess / allowed if allowed else np.where(excess > 0, np.inf, -np.inf)
