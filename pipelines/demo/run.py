"""Annotates, curates and trains on three filmed clips, without a GPU, and generates a synthetic room."""

import contextlib
import sys
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from rich.console import Console

from ...annotate.depth.multiview import Multiview
from ...curate.report import gallery
from ...shared import output
from ...shared.errors import InputError
from ...shared.output import kinds
from ...shared.process import terminal
from ...shared.shards import selection
from .. import recipes
from ..annotate.run import annotate
from ..curate.run import curate
from ..export import viewer
from . import footage, room
from .page import INDEX, UPDATE, Page, Training

TRAIN_OPTIONS = ("splits=[train,validation,test]", "model.text.length=96", "logging.bar=false")
"""Trains on all three clips, whichever split their paths fall into. The longer text spares a warning about their captions."""
POLL_S = 1.0
"""How often the demo looks for its first labeled clip."""


def run_demo(folder: str) -> None:
    """Runs every step into `folder`, and writes its index.html. If it is run again, each step resumes where it stopped."""
    started = time.monotonic()
    root = Path(folder)
    log = root / "log.txt"
    with (
        output.write(folder, kinds.DEMO, working=("videos.csv", log.name, INDEX, UPDATE)),
        room.generating(root, log) as wait_for_room,
    ):
        page = _annotate(root, log)
        page.cards = _curate(root, log)
        page.write()
        page.training = _train(root, log)
        page.write()
        with _step("4/4 generate: a synthetic room, by the model that ships with worldreel", log):
            wait_for_room()
        page.is_finished = True
        page.write()
    print(terminal.plain(f"Done in {time.monotonic() - started:.0f} s. Open {page.path}"))


def _annotate(root: Path, log: Path) -> Page:
    """Labels the footage. The page is written, and named in the terminal, as soon as one clip has its labels."""
    data = str(root / "data")
    videos = root / "videos.csv"
    footage.write_list(videos)
    chosen, why = recipes.choose_and_fetch(data)
    recipe = recipes.annotate_recipe(chosen, [])
    print(why)
    page = Page(root=root, has_depth_network=not isinstance(recipe.depth, Multiview))
    progress = Console(file=sys.stderr) if sys.stderr.isatty() else None
    console = progress or Console(file=sys.stdout)  # only its own console can print beside a progress display

    def show_first_clip() -> None:
        viewer.look(data, None, str(root / "look"))
        page.write()
        console.out(terminal.plain(f"    Open {page.path} now: it shows a clip in 3-D, and fills as the demo goes on."))

    title = f"1/4 annotate: depth, cameras, flow and masks of {len(footage.SHOTS)} filmed clips"
    with _step(title, log), _as_soon_as_possible(show_first_clip):
        print(annotate(str(videos), data, recipe, console=progress))
    return page


@contextlib.contextmanager
def _as_soon_as_possible(action: Callable[[], None]) -> Iterator[None]:
    """Repeats `action` beside the block until it raises no InputError. If it never succeeded, it runs after the block."""
    has_ended = threading.Event()

    def repeat() -> bool:
        while not has_ended.wait(POLL_S):
            with contextlib.suppress(InputError):
                action()
                return True
        return False

    with ThreadPoolExecutor(1) as pool:
        has_succeeded = pool.submit(repeat)
        try:
            yield
        finally:
            has_ended.set()
    if not has_succeeded.result():
        action()


def _curate(root: Path, log: Path) -> list[gallery.Card]:
    data = str(root / "data")
    recipe = recipes.curate_recipe("default", [])
    with _step("2/4 curate: which labels can be trusted", log):
        curate(data, recipe, partial_clips=True)  # without networks, none may be kept whole
        with selection.write(data) as target:
            cards = sorted(gallery.cards(target, recipe), key=_showing_order)
        viewer.look(data, cards[0].clip_id, str(root / "look"))
    for card in cards:
        print(terminal.plain(f"    {card.verdict}: {card.caption or card.clip_id}"))
    return cards


def _showing_order(card: gallery.Card) -> tuple[bool, bool, bool]:
    """The sort key that puts the page's opening clip first: the people in the park, unless another clip has better labels."""
    return not card.keep, not card.labels, card.caption != footage.SHOTS[0].caption


def _train(root: Path, log: Path) -> Training:
    run = root / "run"
    recipe = recipes.train_recipe("decoder", TRAIN_OPTIONS)
    with _step("3/4 train: a tiny decoder learns the geometry and motion of these clips", log):
        # These imports take seconds, for which the first clip must not wait.
        from ...train.checkpoint import record
        from ...train.monitoring import predictions
        from ..train.run import train

        if not (run / "model").exists():  # a finished run would refuse a selection that has changed since
            train(str(root / "data"), str(run), recipe)
    done = record.of_model(run / "model")
    outputs = done.outputs if done else []
    for line in outputs:
        print(f"    {line}")
    return Training(
        num_steps=sum(phase.steps for phase in recipe.phases),
        outputs=outputs,
        has_predictions=(run / predictions.FILE_NAME).exists(),
    )


@contextlib.contextmanager
def _step(title: str, log: Path) -> Iterator[None]:
    """Prints the title, and appends what the step itself prints to the log."""
    print(title, flush=True)
    with log.open("a", encoding="utf-8", buffering=1) as file:
        print(f"\n{title}", file=file)
        with contextlib.redirect_stdout(file), contextlib.redirect_stderr(file):
            yield
