"""`generate` labels and writes a clip while it denoises the next one, and loses nothing when it is stopped."""

import signal
import threading
from concurrent.futures import CancelledError
from unittest.mock import patch

import numpy as np
import pytest
from PIL import Image

import worldreel as api
from tests.support.processes import forked
from tests.support.training import examples
from worldreel.pipelines.generate import run as command
from worldreel.pipelines.generate.background import Background
from worldreel.shared import config, shards
from worldreel.shared.errors import InputError, StorageError
from worldreel.train.config import Size
from worldreel.train.experiments.recipes import TINY
from worldreel.train.generate import outputs, sampling
from worldreel.train.saved import saving

pytestmark = pytest.mark.slow

NAMES = "abcd"
DEADLOCK_SECONDS = 120
"""The tests wait for events. This limit only turns a deadlock into a failure."""


@pytest.fixture(scope="module")
def inputs(tmp_path_factory):
    """A folder with a tiny model, a list of four clips, and those clips as `reference`."""
    folder = tmp_path_factory.mktemp("inputs")
    saving.save(examples.built(sampling_steps=1, guidance=1.0), folder / "model")
    (folder / "model/recipe.yaml").write_bytes(config.save(TINY.changed(sizes=(Size(frames=9, height=16, width=32),))))
    Image.fromarray(np.random.default_rng(0).integers(0, 256, (16, 32, 3), np.uint8)).save(folder / "first.png")
    (folder / "list.csv").write_text("image,prompt,name\n" + "".join(f"first.png,{name},{name}\n" for name in NAMES))

    with patch.object(Background, "submit", lambda _, job: job()):  # one thing after the other
        generate(folder, folder / "reference")
    return folder


def generate(inputs, out):
    api.generate(inputs / "list.csv", out, run=inputs / "model")


def results(out):
    return {path.relative_to(out): path.read_bytes() for path in out.glob("[siv]*/*")}


def before(owner, name, hook):
    """Returns a patch that calls `hook` with the number of the call, from 0, before each call of a function."""
    function = getattr(owner, name)
    numbers = iter(range(100))
    return patch.object(owner, name, lambda *args, **named: (hook(next(numbers)), function(*args, **named))[1])


def assert_saved_and_resumable(inputs, out, names):
    assert sorted(clip.caption for clip in shards.read_clips(str(out))) == list(names)
    assert len(results(out)) == 4 * len(names)
    generate(inputs, out)
    assert results(out) == results(inputs / "reference")


@pytest.mark.parametrize(("owner", "function"), [(outputs, "annotate"), (command, "_commit")])
def test_next_clip_is_denoised_meanwhile_but_no_further_one(inputs, tmp_path, owner, function):
    """Each clip's labeling or writing is held until the next clip's denoising has begun."""
    is_denoising = [threading.Event() for _ in NAMES]
    saved_at_start = []

    def denoise(number):
        saved_at_start.append(len(list(tmp_path.glob("videos/*.mp4"))))
        is_denoising[number].set()

    def hold(number):
        assert is_denoising[min(number + 1, len(NAMES) - 1)].wait(DEADLOCK_SECONDS)

    with before(sampling, "denoise", denoise), before(owner, function, hold):
        generate(inputs, tmp_path)

    assert saved_at_start == [0, 0, 1, 2]
    assert results(tmp_path) == results(inputs / "reference")


@pytest.mark.parametrize("error", [InputError("gone"), MemoryError(), KeyboardInterrupt()], ids=repr)
def test_error_while_denoising_lets_the_previous_clip_be_saved(inputs, tmp_path, error):
    has_failed = threading.Event()

    def fail(number):
        if number == 2:
            has_failed.set()
            raise error

    def hold(number):
        assert number != 1 or has_failed.wait(DEADLOCK_SECONDS)

    with before(sampling, "denoise", fail), before(outputs, "annotate", hold), pytest.raises(type(error)):
        generate(inputs, tmp_path)
    assert_saved_and_resumable(inputs, tmp_path, "ab")


@pytest.mark.parametrize(
    ("owner", "function", "error", "failing"),
    [(outputs, "annotate", MemoryError(), 1), (command, "_commit", StorageError("full"), 3)],
)
def test_error_while_labeling_or_writing_ends_the_command(inputs, tmp_path, owner, function, error, failing):
    def fail(number):
        if number == failing:
            raise error

    with before(owner, function, fail), pytest.raises(type(error)):
        generate(inputs, tmp_path)
    assert_saved_and_resumable(inputs, tmp_path, NAMES[:failing])


def interrupt_twice():
    """Presses Ctrl-C in the block, and again while it waits for a job. That job must then be unable to write."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    background = Background()
    is_abandoned = threading.Event()
    written = []

    def job():
        assert is_abandoned.wait(DEADLOCK_SECONDS)
        with background.writing():
            written.append("a clip")

    def press_again(_):
        signal.raise_signal(signal.SIGINT)

    def submit_and_press():
        with background:
            background.submit(job)
            signal.raise_signal(signal.SIGINT)

    with before(threading.Thread, "join", press_again), pytest.raises(KeyboardInterrupt):
        submit_and_press()

    is_abandoned.set()
    with pytest.raises(CancelledError):
        background.wait()
    assert not written


def test_second_ctrl_c_abandons_the_pending_clip_which_then_writes_nothing():
    forked.run(interrupt_twice)
