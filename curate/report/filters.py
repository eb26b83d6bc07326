"""The groups and menus by which a person narrows the report's list of clips."""

import re
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import NamedTuple

from ...shared.process.terminal import number
from ..verdicts.explain import DROPPED, FLAGGED, KEPT, PARTLY_USABLE
from ..verdicts.reviews import MARKS
from .clip_page import camera_phrase
from .gallery import Card
from .listing import GROUPS

_VERDICTS = (KEPT, FLAGGED, PARTLY_USABLE, DROPPED)
_REVIEWS = ("unmarked", "marked", "not applied yet", *MARKS)


class ListedGroup(NamedTuple):
    """A group of the listed clips, with the figures that describe it."""

    key: str
    title: str
    about: str
    size: int
    verdicts: str
    """How many of the group's clips have each verdict, as a sentence."""


class Menu(NamedTuple):
    """A filter that lets through the clips which have the chosen value."""

    name: str
    any: str
    """The text of the choice that filters nothing."""
    options: dict[str, str]
    """The text of each value."""


def describe_groups(cards: Sequence[Card], num_clips: int) -> list[ListedGroup]:
    """Describes the whole list, and then each group that has clips. The dataset has `num_clips` clips."""
    about = "Every clip is listed."
    if len(cards) < num_clips:
        about = f"The list has {len(cards):,} of {num_clips:,} clips. Only the random sample represents the others."

    groups = [ListedGroup("", "All listed", about, len(cards), _count_verdicts(cards))]
    for key, group in GROUPS.items():
        if members := [card for card in cards if key in card.groups]:
            groups.append(ListedGroup(key, group.title, group.about, len(members), _count_verdicts(members)))
    return groups


def _count_verdicts(cards: Sequence[Card]) -> str:
    counts = Counter(card.verdict.lower() for card in cards)
    phrases = [f"{counts[verdict]:,} {verdict.replace(',', ' and')}" for verdict in _VERDICTS if counts[verdict]]
    return f"Of {'this' if len(cards) == 1 else 'these'} {number(len(cards), 'clip')}: {', '.join(phrases)}."


def facets_of(card: Card) -> dict[str, Sequence[str]]:
    """Returns a clip's values for each filter. A reason counts by the words on its card, without their details."""
    return {
        "group": card.groups,
        "verdict": [card.verdict],
        "reason": [re.split(r": | \(", words)[0] for words in card.reasons],
        "source": [card.source] if card.source else [],
        "camera": card.camera_motion,
        "class": card.classes,
    }


def build_menus(cards: Sequence[Card], video_names: Mapping[str, str], *, has_reviews: bool) -> list[Menu]:
    """Builds a menu of the values that the listed clips have, for each filter that has some."""
    facets = [facets_of(card) for card in cards]

    def menu(name: str, noun: str, to_text: Callable[[str], str] = str) -> Menu:
        values = {value for of_card in facets for value in of_card[name]}
        return Menu(name, f"any {noun}", {value: to_text(value) for value in sorted(values, key=to_text)})

    menus = [
        Menu("verdict", "any verdict", {text: text for text in map(str.capitalize, _VERDICTS)}),
        menu("reason", "reason"),
        menu("source", "source", lambda source: video_names[source]),
        menu("camera", "camera motion", camera_phrase),
        menu("class", "class", lambda name: name.replace("_", " ")),
        Menu("review", "any review", {value: value for value in _REVIEWS if has_reviews}),
    ]
    return [menu for menu in menus if menu.options]
