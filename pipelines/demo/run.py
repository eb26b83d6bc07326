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
from ...curate import select
from ...curate.report import gallery
from ...shared import output
from ...shared.errors import InputError
from ...shared.output import kinds
from ...shared.process import terminal
from ...shared.shards import selection
from .. import recipes
from ..annotate.run import annotate
from ..curate.run import report
from ..export import viewer
from . import footage, training
from .page import INDEX, MOTION, PATHS, UPDATE, Page, Training

POLL_S = 1.0
"""How often the demo looks for its first labeled clip."""


def run_demo(folder: str) -> None:
    """Runs every step into `folder`, and writes its index.html. If it is run again, each step resumes where it stopped."""
    started = time.monotonic()
    root = Path(folder)
    run = root / training.FOLDER
    log = root / "log.txt"
    with (
        output.write(folder, kinds.DEMO, working=("videos.csv", log.name, INDEX, MOTION, PATHS, UPDATE)),
        training.prepared(root / "data", run, log) as trainer,
    ):
        page = _annotate(root, log)
        page.cards = _curate(root, log, when_selected=trainer.begin)
        page.write()
        print("3/4 train: a tiny decoder learns the geometry and motion of these clips, in the background")
        _show_motion(page)
        _generate_room(root, log)
        page.write()
        print("Waiting for the training to end.", flush=True)
        trainer.wait()
        page.training = _describe_training(run)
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


def _curate(root: Path, log: Path, when_selected: Callable[[], None]) -> list[gallery.Card]:
    data = str(root / "data")
    recipe = recipes.curate_recipe("default", [])
    with _step("2/4 curate: which labels can be trusted", log):
        summary = select.curate(data, recipe)
        when_selected()
        report(data, summary, recipe)
        with selection.write(data) as target:
            cards = sorted(gallery.cards(target, recipe), key=_showing_order)
        viewer.look(data, cards[0].clip_id, str(root / "look"))
    for card in cards:
        print(terminal.plain(f"    {card.verdict}: {card.caption or card.clip_id}"))
    return cards


def _showing_order(card: gallery.Card) -> tuple[bool, bool, bool]:
    """The sort key that puts the page's opening clip first: the people in the park, unless another clip has better labels."""
    return not card.keep, not card.labels, card.caption != footage.SHOTS[0].caption


def _show_motion(page: Page) -> None:
    from . import motion  # it takes seconds, for which the first clip must not wait

    page.motion = motion.read_motion(page.root, page.cards[0].clip_id)
    page.write()


def _generate_room(root: Path, log: Path) -> None:
    with _step("4/4 generate: a synthetic room along two camera paths, by the model that ships with worldreel", log):
        from . import room  # it takes seconds, for which the first clip must not wait

        room.generate_room(root)


def _describe_training(run: Path) -> Training:
    # These imports take seconds, for which the first clip must not wait.
    from ...train.run.checkpoint import record
    from ...train.run.monitoring import predictions

    done = record.of_model(run / "model")
    outputs = done.outputs if done else []
    for line in outputs:
        print(f"    {line}")
    return Training(
        num_steps=sum(phase.steps for phase in training.recipe().phases),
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
