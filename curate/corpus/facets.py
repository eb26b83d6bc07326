"""A facet, such as camera motion, puts each clip into one group.

`curate` balances the groups, and the report counts them.
"""

from collections import Counter, defaultdict
from typing import Any, get_args

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from ...shared.shards.index import SCORE
from ...shared.shards.kept import WEIGHTING, sampling_weights
from ..config import Facet

FACETS: tuple[Facet, ...] = get_args(Facet)
DYNAMIC_SHARE = SCORE + "dyn_ratio"
COLUMNS = ("camera_motion", "object_motion", "source", DYNAMIC_SHARE)
"""The columns of the index that the facets are computed from."""
MOTION_AMOUNTS = {"none": 0.0, "little": 0.002, "some": 0.03, "much": 0.15}
"""Amounts of object motion, each with the share of dynamic pixels at which it begins."""
UNKNOWN = "unknown"

MOST_COUNTED, MOST_SHOWN = 1000, 12
"""How many groups of a facet are counted, and how many shown. Clips come in hash order, so large groups come early."""


def categorize_clips(table: pa.Table, facet: Facet) -> pa.Array:
    """Returns each clip's category for balancing the dataset by the property `facet`, or `unknown`.

    The category is the source video, the amount of object motion, the largest camera motion, or the class of the
    largest moving object.
    """
    if facet == "source":
        names = table["source"].combine_chunks()
    elif facet == "object_motion":
        share = table[DYNAMIC_SHARE].to_numpy() if DYNAMIC_SHARE in table.column_names else np.full(len(table), np.nan)
        indices = np.searchsorted(list(MOTION_AMOUNTS.values()), share, "right") - 1
        names = pa.array(list(MOTION_AMOUNTS)).take(pa.array(indices, mask=np.isnan(share)))
    elif facet == "camera_motion":
        names = _first(table["camera_motion"].combine_chunks())
    else:
        instances = table["object_motion"].combine_chunks()
        is_empty = pc.equal(pc.list_value_length(instances), 0).fill_null(False)  # pyright: ignore[reportAttributeAccessIssue]
        names = pc.if_else(is_empty, "none", pc.struct_field(_first(instances), "class"))  # pyright: ignore[reportAttributeAccessIssue]

    return pc.if_else(pc.equal(names, ""), UNKNOWN, names).fill_null(UNKNOWN)  # pyright: ignore[reportAttributeAccessIssue]


def _first(lists: pa.ListArray) -> pa.Array:
    """Returns the first element of each list, or null for an empty list."""
    offsets = lists.offsets.to_numpy()
    return lists.values.take(pa.array(offsets[:-1], mask=np.diff(offsets) == 0))


def column(facet: Facet) -> str:
    """Returns the name of the temporary column that holds each clip's category for this property."""
    return f"facet.{facet}"


class Composition:
    """Counts the annotated and the kept clips by category, such as their camera motion, for the report's charts."""

    def __init__(self) -> None:
        self._counts: dict[Facet, dict[str, Counter[str]]] = {facet: defaultdict(Counter) for facet in FACETS}

    def add(self, table: pa.Table) -> None:
        """Tallies a batch of curated clips by camera motion, object motion, object class and source video.

        For each value, such as `pan_left`, it counts the annotated, the kept and the partly usable clips. It also sums
        the weights with which the recipes that fine-tune sample them, which are 0 for held-out clips.
        """
        table = table.select([*WEIGHTING, "split", *map(column, FACETS)]).filter(table["annotated"])
        if not len(table):
            return
        (batch,) = table.combine_chunks().to_batches()
        is_training = table["split"].to_numpy() == "train"
        tallies = {
            "annotated": np.ones(len(table), int),
            "kept": table["keep"],
            "partial": table["partial_weight"].to_numpy() > 0,
            "weight": sampling_weights(batch, partial_clips=True) * is_training,
        }

        for facet, counts in self._counts.items():
            names = table[column(facet)]
            counted = list(dict.fromkeys([*counts, *names.unique()[:MOST_COUNTED].to_pylist()]))[:MOST_COUNTED]
            names = pc.if_else(pc.is_in(names, pa.array(counted, pa.string())), names, "")  # pyright: ignore[reportAttributeAccessIssue]

            by_name = pa.table({"name": names, **tallies}).group_by("name", use_threads=False)
            for row in by_name.aggregate([(tally, "sum") for tally in tallies]).to_pylist():
                counts[row["name"]].update({tally: row[f"{tally}_sum"] for tally in tallies})

    def build_charts(self) -> dict[str, list[dict[str, Any]]]:
        """Builds the data for the report's bar charts, which show what kinds of clips the dataset contains.

        There is one chart per property, such as camera motion. It has a bar for each of the `MOST_SHOWN` most common
        values, and a last bar, `others`, for any that remain.

        Returns:
            The bars by property. Each counts the clips before and after curation, and sums their sampling weights:
            `{"camera_motion": [{"name": "pan_left", "annotated": 90, "kept": 70, "partial": 5, "weight": 62.5}, ...]}`.
        """
        bars_by_property = {}
        for facet, counts in self._counts.items():
            # The empty name collects the values that were too many to count separately.
            most_common = sorted(filter(None, counts), key=lambda name: (-counts[name]["annotated"], name))[:MOST_SHOWN]
            bars_by_property[facet] = [{"name": name, **counts[name]} for name in most_common]

            if other_counts := [count for name, count in counts.items() if name not in most_common]:
                bars_by_property[facet].append(
                    {"name": "others", **{key: sum(count[key] for count in other_counts) for key in other_counts[0]}}
                )
        return bars_by_property
