"""Which share of the sources' time became clips, and where the rest went."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ...annotate.ingest.sampling import GAP, LEFTOVER, SKIPPED, SOURCE, TIME_SCORES, UNEVEN, UNREAD
from ...shared.shards.index import SCORE
from .progress import split_reason

COLUMNS = ("status", "reason", *(SCORE + name for name in (*TIME_SCORES, UNEVEN)))
_CAUSES = {
    LEFTOVER: "left over at the ends of shots",
    GAP: "gaps without frames",
    SKIPPED: "beyond cut.max_clips_per_shot",
    UNREAD: "damaged or missing",
}


@dataclass(kw_only=True)
class SourceTime:
    """Accounts for the duration of the source videos: the seconds that became clips, and those lost for each cause."""

    in_clips: float = 0.0
    lost: Counter[str] = field(default_factory=Counter)
    """Seconds that became no clip, by cause."""
    rows_without_times: int = 0
    """Videos that could not be cut, and clips that an earlier release cut."""
    uneven_clips: int = 0

    def add(self, fields: Mapping[str, Any]) -> None:
        """Adds the fields of another `SourceTime`."""
        for name, value in fields.items():
            setattr(self, name, getattr(self, name) + (Counter(value) if isinstance(value, dict) else value))

    @property
    def total(self) -> float:
        return self.in_clips + self.lost.total()

    @property
    def leftover(self) -> float:
        """The seconds at the ends of shots that were too short for another clip."""
        return self.lost[_CAUSES[LEFTOVER]]


def sum_durations(rows: Iterable[Mapping[str, Any]]) -> SourceTime:
    """Adds up, from index rows, how many seconds of video became labeled clips, and why the rest did not."""
    time = SourceTime()
    for row in rows:
        time.lost.update({cause: row[SCORE + name] for name, cause in _CAUSES.items() if row.get(SCORE + name)})
        if (seconds := row.get(SCORE + SOURCE)) is None:
            time.rows_without_times += 1
        elif row["status"] == "annotated":
            time.in_clips += seconds
            time.uneven_clips += row.get(SCORE + UNEVEN) is not None
        else:
            verdict = "screened out" if row["status"] == "screened" else row["status"]
            time.lost.update({f"{verdict} ({split_reason(row['reason'])[0]})": seconds})
    return time
