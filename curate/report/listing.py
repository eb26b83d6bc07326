"""Chooses the clips that the report lists: a random sample, and those where a look pays most.

Each group ranks the labeled clips, and the groups take turns at adding their next clip. A reviewed clip is ranked as
if it had no review, so that it stays where the person found it.
"""

from collections import defaultdict
from collections.abc import Iterator, Mapping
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
    "failed": Group("Not kept", "A random sample of the clips that a check or a filter rejects."),
}
NEAR = 0.25
"""How far a score may be from its threshold to be near it, as a fraction of the error that the threshold allows."""
BEST_SHARE = 0.25
"""The largest share of the passing clips that count as the best."""
_TURNS = ("random", "best", "random", "near", "random", "flagged", "random", "failed")
_RANKED_BY = ["clip_id", "source", "dataset", "shard", "outcome", "quality", "work_key"]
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


def choose(dataset_folder: str, recipe: CurateRecipe, scores: pa.Table | None) -> list[ListedClip]:
    """Chooses up to `report.clips` clips of a curated dataset, and returns them in the order of the choice.

    The clips near a threshold are sought among those in `scores`. Clips without labels are listed if there is room.
    The `undecided` clips of changed videos are left out.
    """
    batches = list(iter_row_groups(dataset_folder, _RANKED_BY)) if recipe.report.clips else []
    if not batches:
        return []
    table = pa.Table.from_batches(batches)
    clip_ids = np.array(table["clip_id"].to_pylist(), object)
    undecided_ids = undecided.clip_ids(dataset_folder)
    shuffled = np.argsort(hash_texts(table["clip_id"]), kind="stable")
    shuffled = shuffled[[clip_id not in undecided_ids for clip_id in clip_ids[shuffled]]]
    has_labels = table["work_key"].is_valid().to_numpy()[shuffled]
    labeled = shuffled[has_labels]

    position_of = {clip_id: position for position, clip_id in zip(labeled.tolist(), clip_ids[labeled])}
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
    groups |= {position: [] for position in shuffled[~has_labels][: recipe.report.clips - len(groups)].tolist()}
    rows = _read_rows(dataset_folder, [len(batch) for batch in batches], list(groups))
    return [
        ListedClip(rows[position], tuple(filter(names.count, GROUPS)), near[position] if "near" in names else "")
        for position, names in groups.items()
    ]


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
    """Returns the outcome and the quality that each clip of the selection would have without its review."""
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
    for position, reasons in _read_reasons(dataset_folder, set(positions)):
        if any(reason.partition(":")[0] not in ("review", *Checks.model_fields) for reason in reasons):
            outcomes[position] = "fail"
    return outcomes, qualities


def _read_reasons(dataset_folder: str, positions: set[int]) -> Iterator[tuple[int, list[str]]]:
    reasons = pa.chunked_array(batch["reasons"] for batch in iter_row_groups(dataset_folder, ["reasons"]))
    return ((position, reasons[position].as_py()) for position in positions)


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


def _read_rows(dataset_folder: str, group_sizes: list[int], positions: list[int]) -> dict[int, SelectionRow]:
    """Reads some rows of the selection by their positions, from only the row groups that have them."""
    starts = np.cumsum([0, *group_sizes])
    wanted = np.array(positions, int)
    group_of = np.searchsorted(starts, wanted, side="right") - 1
    groups = np.unique(group_of).tolist()

    rows = {}
    for group, batch in zip(groups, iter_row_groups(dataset_folder, _COLUMNS, groups)):
        in_group = wanted[group_of == group]
        rows |= dict(zip(in_group.tolist(), batch.take(in_group - starts[group]).to_pylist()))
    return cast(dict[int, SelectionRow], rows)
