"""`worldreel curate`: the selection and the report that explains it."""

import itertools
import json
import os
from collections.abc import Collection, Sequence

from ...curate import select
from ...curate.config import CurateRecipe
from ...curate.report import terminal_summary
from ...curate.report.summary import Summary
from ...curate.verdicts import reviews
from ...curate.verdicts.explain import explain as explain_clip
from ...shared import files, tables
from ...shared.errors import InputError
from ...shared.output import Output
from ...shared.process import messages, terminal
from ...shared.shards import selection
from .. import recipes
from . import comparisons


def curate(
    out: str,
    recipe: CurateRecipe,
    *,
    marks: reviews.Reviews | reviews.Written | None = None,
    earlier_marks: Sequence[reviews.Mark] = (),
    not_copies: Collection[str] = (),
    dry_run: bool = False,
    explain: str | None = None,
    notes: Sequence[str] = (),
    workers: int | None = None,
    address: str | None = None,
) -> Summary | None:
    """Runs `worldreel curate`: selects the clips to train on, writes the report, and prints and returns the summary.

    `marks` are manual reviews by clip ID, `not_copies` are the values of `--not-a-copy`, and `notes` are printed first.
    It names the `earlier_marks` that `marks` take back. A `dry_run` writes nothing. With `explain`, it only prints why
    the clip with this ID is kept or not, and returns None. If no frame is kept, it raises InputError after writing the
    report. If many frames must be compared, that is done by `workers` processes, on the Ray cluster at `address` if
    there is one.
    """
    with messages.warnings_last():
        for note in notes:
            messages.status(note)
        if explain is not None:
            messages.result(*explain_clip(out, explain, recipe, verbose=messages.is_verbose()).split("\n"))
            return None

        with comparisons.on_workers(out, workers, address) as map_batches:
            summary = select.curate(
                out, recipe, dry_run=dry_run, marks=marks, not_copies=not_copies, map_batches=map_batches
            )
        if isinstance(marks, reviews.Reviews):  # only now, because a refused run takes nothing back
            reviews.warn_of_taken_back(earlier_marks, marks.by_clip, is_dry_run=dry_run)
        terminal_summary.show(summary, out, _read_given_advice(out))
        if dry_run:
            return summary
        with messages.ProgressBar() as bar:
            bar.update("Writing the report", 0, None)
            page = report(out, summary, recipe)

    messages.result(f"Report: {page}")
    if not (summary.kept or summary.with_kept_frames):
        raise InputError(f"{out}: no clip is kept. Open {page} to see why.")
    return summary


def _read_given_advice(out: str) -> list[str]:
    """Returns the advice that the previous report of a dataset folder has recorded, which is not printed again."""
    try:
        statistics = tables.read_json(files.join(out, "report", "summary.json"))
    except InputError:
        return []
    advice = statistics.get("advice") if isinstance(statistics, dict) else None
    return advice if isinstance(advice, list) else []


def suggest_next_step(out: str, summary: Summary) -> None:
    """Suggests a dry run of the default training in a new run folder, if that would find clips to train on."""
    sample_frames = min(size.frames for size in recipes.TRAIN["tiny"].sizes)
    if summary.split["train"] and summary.kept_frames.total() >= sample_frames * summary.kept:
        names = (f"run{number if number > 1 else ''}" for number in itertools.count(1))
        run_folder = next(itertools.filterfalse(os.path.lexists, names))
        messages.next_step(messages.command("train", out, run_folder, "--dry-run"))


def report(out: str, summary: Summary, recipe: CurateRecipe) -> str:
    """Writes the HTML report of a curated dataset, and returns its path.

    With `--verbose`, it also prints how much of the data each training loss would use.
    """
    with selection.write(out) as target:
        if messages.is_verbose():
            from . import supervision  # it imports torch, which the report does not need

            if losses := supervision.describe(target, reads_shards=recipe.report.previews > 0):
                messages.result("How much of the data each loss of the training recipe `paper` would use:")
                messages.result(*(f"  {line}" for line in losses))
        _write_report(target, out, summary, recipe)
    return files.join(out, "report", "index.html")


def _write_report(target: Output, dataset_folder: str, summary: Summary, recipe: CurateRecipe) -> None:
    """Writes report/index.html with its histograms and clip previews, and the statistics and scores for programs."""
    from ...curate.report import gallery, histograms, page, score_table

    score_table.write(target)
    scores = histograms.histograms(summary.sample, recipe) if summary.sample is not None else []
    cards = gallery.build_cards(target, recipe, summary.sample)
    if damaged := [card.damage for card in cards if card.damage]:
        clips = terminal.number(len(damaged), "clip")
        messages.warning(
            f"The report lacks pictures of {clips} that could not be read. The first error was: {damaged[0]}"
        )

    statistics = page.anonymize_summary(summary).to_dict() | {"advice": terminal_summary.notes(summary)}
    numbers = json.dumps(statistics, indent=1) + "\n"
    html = page.page(dataset_folder, summary, recipe, scores, cards)
    for name, text in (("summary.json", numbers), ("index.html", html)):
        target.put(f"report/{name}", "", {f"report/{name}": text.encode()})
