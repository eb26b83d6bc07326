"""Annotates, curates and trains on three filmed clips, without a GPU, and generates a synthetic room."""

import contextlib
import sys
import time
from collections.abc import Iterator
from pathlib import Path

from rich.console import Console

from ...annotate.datasets.synthetic import rooms
from ...curate.report import gallery
from ...shared import output
from ...shared.output import kinds
from ...shared.process import terminal
from ...shared.shards import selection
from .. import recipes
from ..annotate.run import annotate
from ..curate.run import curate
from ..export import viewer
from ..train import generate
from ..train import run as training
from ..train.rooms import HELD_OUT
from . import footage, page

TRAIN_OPTIONS = ("splits=[train,validation,test]", "model.text.length=96", "logging.bar=false")
"""Trains on all three clips, whichever split their paths fall into. The longer text spares a warning about their captions."""


def run_demo(folder: str) -> None:
    """Runs every step into `folder`, and writes its index.html. If it is run again, each step resumes where it stopped."""
    with output.write(folder, kinds.DEMO, working=("videos.csv", "log.txt", "index.html")):
        _run_steps(Path(folder))


def _run_steps(root: Path) -> None:
    started = time.monotonic()
    data = str(root / "data")
    videos = root / "videos.csv"
    log = root / "log.txt"
    footage.write_list(videos)
    chosen, why = recipes.choose_and_fetch(data)
    annotate_recipe = recipes.annotate_recipe(chosen, [])
    print(why)

    progress = Console(file=sys.stderr) if sys.stderr.isatty() else None
    with _step(f"1/4 annotate: depth, cameras, flow and masks of {len(footage.SHOTS)} filmed clips", log):
        print(annotate(str(videos), data, annotate_recipe, console=progress))

    curate_recipe = recipes.curate_recipe("default", [])
    with _step("2/4 curate: which labels can be trusted", log):
        curate(data, curate_recipe, partial_clips=True)  # without networks, none may be kept whole
        with selection.write(data) as target:
            cards = sorted(gallery.cards(target, curate_recipe), key=_showing_order)
        viewer.look(data, cards[0].clip_id, str(root / "look"))
    for card in cards:
        print(terminal.plain(f"    {card.verdict}: {card.caption or card.clip_id}"))

    train_recipe = recipes.train_recipe("decoder", TRAIN_OPTIONS)
    with _step("3/4 train: a tiny decoder learns the geometry and motion of these clips", log):
        if not (root / "run" / "model").exists():  # a finished run would refuse a selection that has changed since
            training.train(data, str(root / "run"), train_recipe)
    for line in page.describe_outputs(root):
        print(f"    {line}")

    with _step("4/4 generate: a synthetic room, by the model that ships with worldreel", log):
        room = rooms.clip(HELD_OUT[0], **generate.size_of(None).model_dump())
        viewer.show(generate.generator(None)(room.rgb[0], room.caption), str(root / "generated"), truth=room)

    index = page.write(root, annotate_recipe, cards, train_recipe, room.caption)
    print(terminal.plain(f"Done in {time.monotonic() - started:.0f} s. Open {index}"))


def _showing_order(card: gallery.Card) -> tuple[bool, bool, bool]:
    """The sort key that puts the page's opening clip first: the people in the park, unless another clip has better labels."""
    return not card.keep, not card.labels, card.caption != footage.SHOTS[0].caption


@contextlib.contextmanager
def _step(title: str, log: Path) -> Iterator[None]:
    """Prints the title, and appends what the step itself prints to the log."""
    print(title, flush=True)
    with log.open("a", encoding="utf-8", buffering=1) as file:
        print(f"\n{title}", file=file)
        with contextlib.redirect_stdout(file), contextlib.redirect_stderr(file):
            yield
