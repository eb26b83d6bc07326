"""The page that leads through the results of the demo."""

from collections.abc import Sequence
from pathlib import Path

import jinja2

from ...annotate.depth.multiview import Multiview
from ...curate.report.clip_page import pages
from ...curate.report.gallery import Card
from ...shared import files
from ...train.checkpoint import record
from ...train.config import TrainRecipe
from ...train.monitoring import predictions
from ..recipes import AnnotateRecipe

_LOADERS = [jinja2.PackageLoader("pipelines", "demo"), jinja2.PackageLoader("curate", "report")]  # for the theme
_pages = pages.overlay(loader=jinja2.ChoiceLoader(_LOADERS))


def describe_outputs(root: Path) -> list[str]:
    """How the demo's decoder compares with trivial predictions."""
    done = record.of_model(root / "run" / "model")
    return done.outputs if done else []


def write(
    root: Path, annotate_recipe: AnnotateRecipe, cards: Sequence[Card], train_recipe: TrainRecipe, prompt: str
) -> Path:
    """Writes `root`/index.html, which shows and links the other results below `root`, and returns its path."""
    html = _pages.get_template("index.html").render(
        has_depth_network=not isinstance(annotate_recipe.depth, Multiview),
        cards=cards,
        num_kept=sum(card.keep for card in cards),
        num_steps=sum(phase.steps for phase in train_recipe.phases),
        has_predictions=(root / "run" / predictions.FILE_NAME).exists(),
        outputs=describe_outputs(root),
        prompt=prompt,
    )
    path = root / "index.html"
    files.write_whole(str(path), html.encode())
    return path
