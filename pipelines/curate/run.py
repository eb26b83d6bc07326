"""`worldreel curate`: the selection and the report that explains it."""

import json
import logging
from collections.abc import Mapping

from ...curate import select
from ...curate.config import CurateRecipe
from ...curate.report.summary import Summary
from ...curate.verdicts.explain import explain as explain_clip
from ...shared import files
from ...shared.errors import InputError
from ...shared.output import Output
from ...shared.process import terminal
from ...shared.shards import selection

log = logging.getLogger(__name__)


def curate(
    out: str,
    recipe: CurateRecipe,
    *,
    marks: Mapping[str, str] | None = None,
    dry_run: bool = False,
    explain: str | None = None,
    verbose: bool = False,
) -> Summary | None:
    """Select clips, write the report and print the counts. With `explain`, only print the verdicts of the clip with this id.

    Raises InputError, after the report is written, if no frame is kept.
    """
    if explain is not None:
        print(explain_clip(out, explain, recipe))
        return None
    summary = select.curate(out, recipe, dry_run=dry_run, marks=marks)
    print("\n".join(map(terminal.plain, summary.lines(out, verbose=verbose))))
    if dry_run:
        return summary
    page = report(out, summary, recipe, verbose=verbose)
    if not (summary.kept or summary.with_kept_frames):
        raise InputError(f"{out}: none of {summary.status['annotated']} annotated clips is kept; {page} says why")
    return summary


def report(out: str, summary: Summary, recipe: CurateRecipe, *, verbose: bool = False) -> str:
    """Prints what limits training, writes the report of OUT's selection, and returns the path of its page."""
    from . import supervision  # it imports torch, which a dry run does not need

    with selection.write(out) as target:
        limit, losses = supervision.describe(target, reads_shards=recipe.report.previews > 0)
        if limit:
            print(terminal.plain(f"what limits training most: {limit}"))
        if verbose and losses:
            print("what training with partial_clips=true is taught:", *map(terminal.plain, losses), sep="\n  ")
        _write_report(target, out, summary, recipe, losses)
    page = files.join(out, "report", "index.html")
    print(terminal.plain(page))
    return page


def _write_report(target: Output, out: str, summary: Summary, recipe: CurateRecipe, losses: list[str]) -> None:
    """Commits report/index.html, with a page for some clips, and report/summary.json."""
    from ...curate.report import gallery, histograms, page

    scores = histograms.histograms(summary.sample, recipe) if summary.sample is not None else []
    cards = gallery.cards(target, recipe)
    if damaged := [card.damage for card in cards if card.damage]:
        log.warning(f"the report lacks previews of {len(damaged)} of its clips: {terminal.plain(damaged[0])}")
    numbers = json.dumps(summary.numbers(), indent=1) + "\n"
    html = page.page(out, summary, recipe, scores, cards, taught=losses)
    for name, text in (("summary.json", numbers), ("index.html", html)):
        target.put(f"report/{name}", "", {f"report/{name}": text.encode()})
