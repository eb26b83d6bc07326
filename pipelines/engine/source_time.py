"""Which share of the sources' time became clips, and where the rest went."""

from collections import Counter
from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field
from typing import Any

from ...annotate.ingest.sampling import GAP, LEFTOVER, SKIPPED, SOURCE, TIME_SCORES, UNEVEN, UNREAD
from ...shared.process.terminal import number
from ...shared.shards.index import SCORE
from .progress import duration, split_reason

COLUMNS = ("status", "reason", *(SCORE + name for name in (*TIME_SCORES, UNEVEN)))
_CAUSES = {
    LEFTOVER: "left over at the ends of shots",
    GAP: "gaps without frames",
    SKIPPED: "beyond cut.max_clips_per_shot",
    UNREAD: "damaged or missing",
}


@dataclass(kw_only=True)
class SourceTime:
    """Seconds of the videos in committed shards."""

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

    def lines(self) -> list[str]:
        """Sentences that say which share of the time became clips, and why the rest did not."""
        lines = []
        if total := self.in_clips + self.lost.total():
            rest = "; ".join(f"{_percent(seconds / total)} {cause}" for cause, seconds in self.lost.most_common())
            share = f"{_percent(self.in_clips / total)} of the source's time ({duration(total)}) became clips."
            lines.append(f"{share} The rest: {rest}." if rest else share)
        if self.rows_without_times:
            rows = number(self.rows_without_times, "row")
            lines.append(f"The source's time is unknown for {rows} of the index: unreadable, or of an earlier release.")
        if self.uneven_clips:
            lines.append(
                f"Steps in time are uneven in {number(self.uneven_clips, 'clip')} (score {UNEVEN}): "
                "the source has no constant rate, or cut.max_fps allows none that divides it."
            )
        return lines


def of_rows(rows: Iterable[Mapping[str, Any]]) -> SourceTime:
    """Sums the `COLUMNS` of rows of the index."""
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


def _percent(share: float) -> str:
    return f"{100 * share:.0f} %" if 0.01 <= share <= 0.99 or share in (0, 1) else f"{100 * share:.1f} %"
