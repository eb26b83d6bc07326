"""The page that leads through the results of the demo.

It exists from the first labeled clip on, and updates while it is open.
"""

import json
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

import jinja2

from ...curate.report import strips
from ...curate.report.clip_page import pages
from ...curate.report.gallery import Card
from ...shared import files
from . import footage

INDEX = "index.html"
ROOM = "generated"
PATHS = "paths.png"
UPDATE = "update.js"
"""The page's newest content, as a script, because a page that was opened from disk cannot fetch other data."""

_LOADERS = [
    jinja2.PackageLoader("worldreel.pipelines", "demo"),
    jinja2.PackageLoader("worldreel.curate", "report"),  # for the theme
]
_pages = pages.overlay(loader=jinja2.ChoiceLoader(_LOADERS))


@dataclass(frozen=True, kw_only=True)
class TrainingSummary:
    """The results of the demo's training run, as its web page shows them."""

    num_steps: int
    outputs: Sequence[str]
    """How the decoder compares with trivial predictions."""
    has_predictions: bool


def describe_clip(card: Card) -> str:
    """Says what a clip shows."""
    if Path(card.source).name == footage.DUPLICATE:
        return "A compressed excerpt of the lawn video, which the demo adds to show a duplicate"
    return card.caption or Path(card.source).name


@dataclass(kw_only=True)
class Page:
    """The demo's web page. The demo fills in these fields as its steps finish, and rewrites the page each time."""

    root: Path
    has_depth_network: bool
    cards: Sequence[Card] = ()
    training: TrainingSummary | None = None
    is_finished: bool = False

    @property
    def path(self) -> Path:
        return self.root / INDEX

    def write(self) -> None:
        """Renders the demo's results so far to index.html, and to the script that updates an open browser tab."""
        has_room = (self.root / ROOM / INDEX).exists()
        cards_by_caption = {card.caption: card for card in self.cards if card.preview}
        html = _pages.get_template(INDEX).render(
            vars(self),
            has_room=has_room,
            traveling=cards_by_caption.get(footage.TRAVELING.caption),
            misleading=cards_by_caption.get(footage.MISLEADING.caption),
            describe_clip=describe_clip,
            pictures=strips.PICTURES,
            legend=strips.LEGEND,
            paths_image=PATHS,
            update=UPDATE,
        )

        files.write_whole(str(self.path), html.encode())
        files.write_whole(str(self.root / UPDATE), f"update({json.dumps(html)});\n".encode())
