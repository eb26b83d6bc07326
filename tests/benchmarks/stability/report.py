"""Tabulates the changes that edits and commits make to labels, and draws the clips that differ."""

from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from PIL import Image, ImageDraw

from tests.benchmarks import filmed_sheet
from tests.benchmarks.stability.changes import Change
from tests.benchmarks.stability.edits import EDITS
from tests.benchmarks.stability.outcome import FAILED, LABELS, Outcome
from worldreel.pipelines.evaluate import tables

MAX_ROWS = 20
"""The number of differing clips that are printed."""
ROUNDING = 0.01
"""The size of a change below which two commits count as equal."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Comparison:
    """Two outcomes of the same world: without and with an edit, or of another commit and of the checkout."""

    video: str
    edit: str
    before: Outcome
    after: Outcome
    changes: dict[str, Change]
    images: tuple[Path, Path]
    static_graphic: float = 0.0
    """The share of an added graphic that is trained as static world although the camera moves."""

    @property
    def changed(self) -> list[str]:
        return [label for label, change in self.changes.items() if change.size > 1 and label in (*LABELS, "unknown")]

    @property
    def changes_verdict(self) -> bool:
        return (self.before.verdict, self.before.trusted) != (self.after.verdict, self.after.trusted)

    @property
    def unnoticed(self) -> list[str]:
        """The changed labels that `curate` trusts both times, so that it trusts at least one wrong label."""
        return [label for label in self.changed if label in self.before.trusted and label in self.after.trusted]

    @property
    def lost(self) -> list[str]:
        return [label for label in self.before.trusted if label not in self.after.trusted]

    @property
    def gained(self) -> list[str]:
        return [label for label in self.after.trusted if label not in self.before.trusted]

    @property
    def size(self) -> float:
        """The largest change in multiples of its threshold. Another verdict counts as 1, and a failure as 100."""
        if FAILED in (self.before.verdict, self.after.verdict):
            return 100.0
        return max([float(self.changes_verdict), *(change.size for change in self.changes.values())])

    def describe(self) -> str:
        """Names the changes that exceed their thresholds, or else the largest, and any change of the verdict."""
        largest_first = sorted(self.changes.values(), reverse=True)
        notable = [change for change in largest_first if change.size > 1] or largest_first[:1]
        parts = [change.description for change in notable if change.size > ROUNDING]
        if self.changes_verdict or self.after.verdict == FAILED:
            parts.append(f"{self.before.describe()} to {self.after.describe()}")
        return "; ".join(parts)

    def to_json(self) -> dict[str, object]:
        names = "video", "edit", "size", "changed", "unnoticed", "lost", "gained", "static_graphic"
        flags = [self.before.flags, self.after.flags]
        return {name: getattr(self, name) for name in names} | {"description": self.describe(), "flags": flags}


def tabulate_edits(comparisons: Sequence[Comparison]) -> str:
    """Counts for each kind of edit how often it changed a label, and what `curate` made of that."""

    def count(name: str, group: Sequence[Comparison]) -> list[object]:
        return [
            name,
            len(group),
            *(sum(label in each.changed for each in group) for label in (*LABELS, "unknown")),
            sum(each.changes_verdict for each in group),
            *(sum(bool(getattr(each, column)) for each in group) for column in ("unnoticed", "lost", "gained")),
            sum(each.static_graphic > 0.5 for each in group),
        ]

    groups = {kind: [each for each in comparisons if each.edit == kind] for kind in EDITS} | {"all": comparisons}
    head = ["edit", "videos", "cameras", "depth", "masks", "unknown", "verdict"]
    head += ["unnoticed", "lost", "gained", "static graphic"]
    return tables.text(head, [count(name, group) for name, group in groups.items() if group])


def list_differing(comparisons: Sequence[Comparison], least_size: float) -> list[Comparison]:
    return sorted((each for each in comparisons if each.size >= least_size), key=lambda each: -each.size)


def tabulate_commits(comparisons: Sequence[Comparison], commit: str) -> str:
    """Lists the clips whose labels or verdicts differ from those of another commit, with the largest changes first."""
    differing = list_differing(comparisons, ROUNDING)
    num_large = len(list_differing(comparisons, 1))
    summary = (
        f"{len(differing)} of {len(comparisons)} clips differ from {commit}, "
        f"and {num_large} of them beyond a threshold or in their verdict."
    )
    shown = differing[:MAX_ROWS]
    if not shown:
        return summary
    lines = tables.text(["video", "edit", "size"], [(each.video, each.edit, f"{each.size:.2f}") for each in shown])
    descriptions = [f"from {commit} to the checkout", *(each.describe() for each in shown)]
    return "\n".join([*(f"{line}  {text}" for line, text in zip(lines.splitlines(), descriptions)), summary])


def write_sheets(comparisons: Sequence[Comparison], titles: tuple[str, str], stem: Path) -> None:
    """Draws both outcomes of each comparison with a changed label or verdict, on the pages `STEM-01.png` and so on."""
    for stale in stem.parent.glob(f"{stem.name}-[0-9][0-9].png"):
        stale.unlink()

    differing = list_differing(comparisons, 1)
    per_page = filmed_sheet.CLIPS_PER_PAGE // 2
    for page, start in enumerate(range(0, len(differing), per_page), 1):
        rows = [row for each in differing[start : start + per_page] for row in _draw_rows(each, titles)]
        filmed_sheet.join_rows(rows).save(f"{stem}-{page:02}.png")


def _draw_rows(comparison: Comparison, titles: tuple[str, str]) -> list[Image.Image]:
    rows = []
    notes = "", comparison.describe()
    for outcome, path, title, note in zip((comparison.before, comparison.after), comparison.images, titles, notes):
        if path.exists():
            row = Image.open(path).convert("RGB")
            text = f"{comparison.video}, {comparison.edit}: {title}   {outcome.describe()}   {outcome.flags}\n{note}"
            ImageDraw.Draw(row).text((2, 5), text, "salmon" if note else "white", font_size=15)
            rows.append(row)
    return rows
