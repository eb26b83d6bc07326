"""Words the summary of a selection for the terminal: its result, its warnings and its notes."""

from collections import Counter
from collections.abc import Collection, Iterator
from statistics import median

from ...shared import scale
from ...shared.process import messages
from ...shared.process.terminal import number, some_of
from ..checks.image import is_supplied_score
from ..verdicts.evidence import UNTESTED
from ..verdicts.explain import DROPPED, FLAGGED, PARTLY_USABLE, advice
from ..verdicts.quality import LOW_QUALITY
from .summary import Summary

MOST_REASONS = 4
"""How many reasons are listed for each verdict."""
MANY_LOW_SHARE = 0.25
"""The option `min_quality` is suggested if at least this share of the kept clips has a low quality score."""
TOLERATED_SHARE = 0.1
TOLERATED_CLIPS = 1000
"""A split that is off by more than a factor of 2 is reported if it is also off by this share or number of clips."""


def show(summary: Summary, out: str, given_advice: Collection[str] = ()) -> None:
    """Prints the summary of the dataset folder `out`. `--verbose` adds the counts by threshold and unit."""
    messages.result(*result_lines(summary, out, verbose=messages.is_verbose()))
    for text in warnings(summary, out):
        messages.warning(text)
    for text in notes(summary, given_advice, verbose=messages.is_verbose()):
        messages.note(text)


def result_lines(summary: Summary, out: str, *, verbose: bool = False) -> Iterator[str]:
    """Yields the lines that `curate` prints: how many clips were kept, why others were not, and the quality scores."""
    line = f"Kept {summary.kept} of {number(summary.status['annotated'], 'clip')}"
    if summary.kept:
        line += f" ({messages.duration(3600 * summary.kept_hours)} of video)"
    states = {"flagged": summary.flag_complaints.total(), PARTLY_USABLE: summary.partial}
    for state, count in states.items():
        if count:
            others = " more" if state == PARTLY_USABLE and summary.kept else ""
            line += f"; {count}{others} {'is' if count == 1 else 'are'} {state}"
    yield f"{line}."

    max_reasons = None if verbose else MOST_REASONS
    yield from _reason_lines(FLAGGED, summary.flag_complaints, max_reasons)
    yield from _reason_lines("kept with an exclusion", summary.exclusion_complaints, max_reasons)
    yield from _reason_lines(PARTLY_USABLE, summary.partial_complaints, max_reasons)
    yield from _reason_lines(DROPPED, summary.main_complaints - summary.partial_complaints, max_reasons)
    if unlabeled := summary.found - summary.status["annotated"]:
        yield (
            f"`annotate` skipped or failed to label {number(unlabeled, 'other clip')}. "
            f"See why with {messages.command('clips', out)}."
        )
    if repeated := summary.found - summary.outcome.total():
        yield f"A clip that is stored in several shards is used once, which leaves out {number(repeated, 'repeat')}."
    if sizes := summary.split + summary.partial_split:
        counts = ", ".join(f"{sizes[split]} {split}" for split in ("train", "validation", "test"))
        yield f"Usable clips by split: {counts}."
        if sizes["train"]:
            yield from _describe_skewed_splits(sizes, summary.requested_splits)
    yield from _quality_lines(summary)
    if untested := [label for label in UNTESTED if summary.untested[label]]:
        counts = ", ".join(f"{label.replace('_', ' ')} in {summary.untested[label]}" for label in untested)
        yield f"Labels of the kept clips that no check could test: {counts}."
    if verbose:
        yield from _detail_lines(summary)
    if summary.newly_kept or summary.newly_dropped or summary.newly_partial:
        yield f"Compared with the previous selection: {summary.change}."


def _reason_lines(state: str, complaints: Counter[str], max_reasons: int | None) -> Iterator[str]:
    reasons = sorted(complaints.items(), key=lambda item: (-item[1], item[0]))[:max_reasons]
    yield from (f"  {count} {state}: {words}" for words, count in reasons)
    if rest := complaints.total() - sum(count for _, count in reasons):
        yield f"  {rest} {state} for other reasons (add `--verbose` to see all)"


def _quality_lines(summary: Summary) -> Iterator[str]:
    """Yields the spread of the kept clips' quality scores, and suggests `min_quality` if many of them are low."""
    scores = sorted(summary.kept_qualities.elements())
    if not scores:
        return
    if len(scores) == 1:
        yield f"The kept clip has the quality score {scores[0]:.2f}, on a scale from 0 to 1."
        return
    lowest, highest = scores[0], scores[-1]
    yield f"Quality scores of the kept clips: lowest {lowest:.2f}, median {median(scores):.2f}, highest {highest:.2f}."

    num_low = summary.low_quality
    if num_low == len(scores):
        yield f"  All are below {LOW_QUALITY}, so check their labels in the report before you train."
    elif num_low >= MANY_LOW_SHARE * len(scores):
        yield (
            f"  {num_low} of {len(scores)} {'is' if num_low == 1 else 'are'} below {LOW_QUALITY}. To drop every clip "
            f"below that, including partly usable ones, add `--set min_quality={LOW_QUALITY}`."
        )


def _detail_lines(summary: Summary) -> Iterator[str]:
    """Yields the extra lines of `curate --verbose`, which count the clips by threshold and unit."""
    if summary.failed_by or summary.flagged_by:
        yield "Clips by threshold or filter (a clip can count several times):"
    yield from (f"  {count} rejected by {gate}" for gate, count in summary.failed_by.most_common())
    yield from (f"  {count} flagged by {gate}" for gate, count in summary.flagged_by.most_common())
    if summary.partial:
        yield f"Partly usable clips in which some frames pass every check: {summary.with_kept_frames}"
    for source in scale.SCALE_SOURCES:
        if count := summary.scale_sources[source]:
            yield f"The depth of {some_of(count, summary.kept, 'kept clip')} is in {scale.describe_unit(source)}."


def warnings(summary: Summary, out: str) -> Iterator[str]:
    """Yields the warnings that `curate` prints, such as about an empty training split."""
    for gate, count in sorted(summary.not_judged_by.items()):
        clips = some_of(count, summary.status["annotated"], "clip")
        remedy = "Add their scores to your list of videos." if is_supplied_score(gate) else "They pass the threshold."
        yield f"Your threshold checks.{gate} could not judge {clips}. {remedy}"

    sizes = summary.split + summary.partial_split
    if sizes and not sizes["train"]:
        yield (
            "All kept clips are held out for validation or testing, so none is left for training. "
            "To train on them, add `--set splits.validation=0 --set splits.test=0 --set splits.given=false`."
        )

    if summary.without_object_motion:
        clips = some_of(summary.without_object_motion, summary.kept, "kept clip")
        yield (
            f"In {clips}, the scene flow of all moving objects is excluded "
            "from training because it looks wrong. Inspect the objects in the report."
        )

    if summary.jittering:
        yield (
            f"The imported cameras of {number(summary.jittering, 'clip')} are excluded because they jitter from frame "
            "to frame. To refine them, repeat `annotate` with `--redo --set source.refine_cameras=true`."
        )

    if summary.outdated:
        yield (
            f"Some checks were skipped for {number(summary.outdated, 'clip')} that an earlier release labeled. "
            f"Add the missing scores with {messages.command('tools', 'score', out)}, then curate again."
        )


def _describe_skewed_splits(sizes: Counter[str], requested: dict[str, float]) -> Iterator[str]:
    """Yields a line for each held-out split that has far more or far fewer clips than were asked for."""
    total = sizes.total()
    for split, fraction in requested.items():
        smaller, larger = sorted((sizes[split], fraction * total))
        tolerance = min(max(TOLERATED_SHARE * total, 1), TOLERATED_CLIPS)
        if larger > 2 * smaller and larger - smaller > tolerance:
            yield (
                f"The split {split} has {100 * sizes[split] / total:.3g}% of the usable clips, but `splits.{split}` "
                f"asks for {100 * fraction:.3g}%. Videos are held out whole, with their duplicates and their group."
            )


def notes(summary: Summary, given_advice: Collection[str] = (), *, verbose: bool = False) -> list[str]:
    """Returns the advice for the threshold that affects the most clips, unless it is among `given_advice`.

    With `verbose`, it always returns the advice for every threshold.
    """
    gates = [key.partition(" ")[2] for key in sorted(summary.complaints)]  # failures, then flags, then exclusions
    affected = summary.failed_by + summary.flagged_by + summary.excluded_by
    gates.sort(key=lambda gate: -affected[gate])
    texts = list(dict.fromkeys(filter(None, map(advice, gates))))
    return texts if verbose else [text for text in texts[:1] if text not in given_advice]
