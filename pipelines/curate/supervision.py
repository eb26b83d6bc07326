"""Reports how much of the curated data, over all splits, each loss of the paper's training recipe would use."""

from pydantic import TypeAdapter

from ...shared import files
from ...shared.errors import InputError
from ...shared.output import Output
from ...train.config.recipes import PAPER
from ...train.data import supervision
from ...train.data.clips import Selection
from ...train.data.moving_pixels import ClipCounts
from ...train.data.stream import Stream

_RECIPE = PAPER.changed(splits=("train", "validation", "test"))
_COUNTS = "report/moving_pixels.json"
_AS_JSON = TypeAdapter(dict[str, ClipCounts])


def describe(target: Output, *, reads_shards: bool) -> list[str]:
    """Returns the lines of a table that shows how much of the selected data each training loss would use.

    It is empty if no clip can be trained on. With `reads_shards`, some clips are read to count their moving pixels.
    """
    selection = Selection(target.folder)
    try:
        stream = Stream(selection, splits=_RECIPE.splits, partial_clips=_RECIPE.partial_clips)
    except InputError:
        return []
    counts = _count_pixels(target, selection) if reads_shards else {}
    return supervision.describe(_RECIPE, selection, stream, counts).table


def _count_pixels(target: Output, selection: Selection) -> dict[str, ClipCounts]:
    """Counts how many pixels of moving objects each training loss could use, in a random sample of the clips.

    The counts are cached on disk, so that the next curation report need not read the same clips again.
    """
    cached_counts = {}
    if target.is_up_to_date(_COUNTS, ""):
        cached_counts = _AS_JSON.validate_json(files.read_bytes(target.uri(_COUNTS)))
    counts = supervision.count_pixels(_RECIPE, target.folder, selection, cached_counts)
    if counts != cached_counts:
        target.put(_COUNTS, "", {_COUNTS: _AS_JSON.dump_json(counts)})
    return counts
