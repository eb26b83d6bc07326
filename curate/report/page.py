"""The page that explains a selection: clips to review, the statistics, and every score with its thresholds."""

import copy
from collections import Counter
from collections.abc import Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import yaml
from markupsafe import Markup

from ...shared import files, privacy, scale
from ...shared.process import terminal
from ..config import CurateRecipe
from ..verdicts import reviews
from ..verdicts.explain import complaint
from . import filters, strips
from .clip_page import pages
from .gallery import Card
from .histograms import Histogram
from .summary import Summary

_FACETS = {
    "camera_motion": "Largest camera motion",
    "object_motion": "Amount of object motion",
    "class": "Class of the largest moving object",
    "source": "Source video",
}
_FLAGGED = {
    "flag": "Flagged clips are kept. Most flags make training sample a clip less often.",
    "pass": "This recipe does not keep flagged clips.",
}


class Bar(NamedTuple):
    """One bar of a chart."""

    text: str
    note: str
    num_clips: int
    percent: float
    color: str


def page(
    out: str,
    summary: Summary,
    recipe: CurateRecipe,
    histograms: Sequence[Histogram],
    cards: Sequence[Card],
    facts: Sequence[tuple[str, str]] = (),
    scope: str = "the whole dataset",
) -> str:
    """Renders the main HTML page of the curation report.

    Args:
        out: The dataset folder.
        summary: The statistics of the selection.
        recipe: The options with which the clips were selected.
        histograms: The distributions of the scores.
        cards: The clips to list.
        facts: Further figures for the top of the page, as pairs of value and caption.
        scope: Which clips the statistics describe, in words that the folder's name follows.
    """
    summary = anonymize_summary(summary)
    annotated = summary.status["annotated"]
    duration, unit = summary.kept_duration
    dropped = ("Why clips are not kept", "A clip can count for several reasons.", _build_reason_bars(summary, "fail"))
    flagged = ("Why clips are flagged", _FLAGGED[recipe.keep], _build_reason_bars(summary, "flag"))
    stored_reviews = reviews.for_page(out, [card.clip_id for card in cards])
    sources = {card.source for card in cards} | {group["name"] for group in summary.composition.get("source", ())}
    video_names = _name_videos(sources)
    return pages.get_template("report.html").render(
        out=privacy.public_name(files.absolute(out)).rpartition("/")[2],
        facts=[
            (f"{summary.found:,}", "clip found" if summary.found == 1 else "clips found"),
            (f"{annotated:,}", "labeled"),
            (f"{summary.kept:,}", "kept"),
            (duration, f"{unit} kept"),
            *([(f"{summary.partial:,}", "more partly usable")] if summary.partial else []),
            *([(f"{len(summary.partly_used):,}", "videos not read in full")] if summary.partly_used else []),
            *facts,
        ],
        scope=scope,
        num_labeled=annotated,
        cards=cards,
        listed={card.clip_id for card in cards},
        groups=filters.describe_groups(cards, sum(summary.outcome.values())),
        menus=filters.build_menus(cards, video_names, has_reviews=stored_reviews is not None),
        video_names=video_names,
        facets_of=filters.facets_of,
        is_portrait=_is_portrait,
        pictures=strips.PICTURES,
        legend=strips.LEGEND,
        moments=strips.MOMENTS,
        reviews=stored_reviews,
        composition=[
            (_FACETS[facet], _add_percentages(groups), facet) for facet, groups in summary.composition.items()
        ],
        statistics=[("From found to kept", "", _build_funnel_bars(summary)), dropped, flagged],
        tables=[
            ("Kept clips by dataset", summary.kept_of),
            ("Kept and partly usable clips by split", summary.split + summary.partial_split),
        ],
        units=[
            (scale.describe_unit(source), count)
            for source in scale.SCALE_SOURCES
            if (count := summary.scale_sources[source])
        ],
        change=summary.change,
        sample=len(summary.sample) if summary.sample is not None else 0,
        histograms=[(histogram, Markup(histogram.svg)) for histogram in histograms],
        recipe=yaml.safe_dump(privacy.anonymize(recipe.model_dump(mode="json")), sort_keys=False, allow_unicode=True),
        command=terminal.command,
        number=terminal.number,
    )


def _name_videos(sources: Collection[str]) -> dict[str, str]:
    """Shortens each public name of a video to its file name, unless another video has that too."""
    names = {source: source.rpartition("/")[2] for source in sources}
    counts = Counter(names.values())
    return {source: name if counts[name] == 1 else source for source, name in names.items()}


def _is_portrait(card: Card) -> bool:
    width, height = map(int, card.shape.split("/"))
    return height >= width


def anonymize_summary(summary: Summary) -> Summary:
    """Returns a copy of the statistics in which videos have their public names, also where a reason quotes them."""
    public = copy.copy(summary)
    known = {group["name"] for group in summary.composition.get("source", ())} | summary.partly_used.keys()
    vars(public).update(privacy.anonymize(vars(summary), known))
    return public


def _add_percentages(groups: Sequence[Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Adds each category's percentage of the annotated clips (`before`) and of the training samples (`after`)."""
    annotated, weight = (sum(group[name] for group in groups) or 1 for name in ("annotated", "weight"))
    return [
        {**group, "before": 100 * group["annotated"] / annotated, "after": 100 * group["weight"] / weight}
        for group in groups
    ]


def _build_funnel_bars(summary: Summary) -> list[Bar]:
    """Builds the bars of the chart that shows how many clips were found, skipped, failed, labeled and kept."""
    rows = [("found in the videos", summary.found, "pass")]
    rows += [
        (name.replace("screened", "skipped"), number, "fail")
        for name, number in sorted(summary.status.items())
        if name != "annotated"
    ]
    rows += [("labeled", summary.status["annotated"], "pass"), ("kept", summary.kept, "kept")]
    return [_bar(name, "", number, summary.found, color) for name, number, color in rows]


def _build_reason_bars(summary: Summary, outcome: str) -> Iterator[Bar]:
    """Yields a chart bar for each threshold or filter that gave clips this `outcome`, the most frequent first."""
    counts: Mapping[str, int] = summary.failed_by if outcome == "fail" else summary.flagged_by
    for gate, number in sorted(counts.items(), key=lambda item: (-item[1], item[0])):
        alone = summary.failed_only_by.get(gate) if outcome == "fail" else None
        note = gate if alone is None else f"{gate} · {alone:,} for this reason alone"
        words = ". ".join(summary.complaints.get(f"{outcome} {gate}", [complaint(gate)]))
        yield _bar(words, note, number, summary.status["annotated"], outcome)


def _bar(text: str, note: str, number: int, whole: int, color: str) -> Bar:
    return Bar(text, note, number, 100 * number / max(whole, 1), color)
