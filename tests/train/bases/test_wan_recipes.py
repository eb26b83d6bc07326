"""Tests the recipes `wan-2.1` and `wan-2.2` with tiny networks. `test_published_sizes.py` has the full-size ones."""

import threading

import pytest

from tests.support.command import worldreel
from tests.support.training import corpus, runs, tiny_bases
from worldreel.pipelines import recipes
from worldreel.shared import shards
from worldreel.train import bases, loop
from worldreel.train.config.model import SHIPPED
from worldreel.train.data.stream import Stream

OPEN = recipes.ANNOTATE["open"].cut

pytestmark = pytest.mark.parametrize("name", tiny_bases.WAN_SIZES)


def test_wan_recipe_resolutions_are_multiples_of_the_patch_size(name):
    side = {"wan-2.1": bases.Wan(), "wan-2.2": bases.Wan22()}[name].side
    assert all(size.height % side == size.width % side == 0 for size in recipes.TRAIN[name].sizes)


def test_wan_recipe_trains_common_clip_sizes_with_all_frames_and_nearly_full_resolution(small, name):
    default = [(frames, OPEN.height, OPEN.width) for frames in (OPEN.frames, OPEN.min_frames)]
    for frames, *sides in tiny_bases.WAN_SIZES[name], (49, 480, 832), *default:
        for height, width in sides, sides[::-1]:
            selection = corpus.selection_of_shape(small, frames, height, width)
            size = Stream(selection, sizes=recipes.TRAIN[name].sizes).size(0)
            assert size.frames == frames
            assert height - size.height in (0, 16)
            assert width - size.width in (0, 16)


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("at_full_size", [False, pytest.param(True, marks=pytest.mark.release)])
def test_wan_recipe_trains_every_phase_resumes_and_generates(tmp_path, name, at_full_size):
    """The clip has the length and aspect ratio of the recipe `open`. At full size, it is enlarged to 480 rows."""
    dataset_folder = corpus.write(
        tmp_path / "out",
        frames=OPEN.frames,
        height=OPEN.height // 15,
        width=OPEN.width // 15,
        weight=lambda n: n * (n < 2),
    )
    options = [
        f"model.base={tiny_bases.write(name, tmp_path / 'base')}",
        "model.decoder=tiny",
        "model.sampling_steps=1",
    ]
    options += [f"phases.{index}.steps=1" for index in range(3)]
    options += ["batch=1", "reading.workers=0", "preflight=false", "logging.every=1"]
    options += [] if at_full_size else ["sizes=[{frames: 49, height: 32, width: 64}]"]
    run_folder = tmp_path / "run"

    # Stop after the first step, and resume from the command line.
    stop = threading.Event()
    stop.set()
    assert loop.train(recipes.train_recipe(name, options), str(dataset_folder), str(run_folder), stop).step == 1
    worldreel("train", dataset_folder, run_folder)
    assert [step for step, _ in runs.losses(run_folder)] == [1, 2, 3]

    worldreel("generate", run_folder, tmp_path / "new", "--image", SHIPPED / "room.png", "--prompt", "a red ball")
    (clip,) = shards.read_clips(tmp_path / "new")
    assert clip.depth.z.shape[:2] == (49, 480 if at_full_size else 32)


def test_the_learning_rates_are_those_of_the_manual(name):
    assert [phase.learning_rate for phase in recipes.TRAIN[name].phases] == [1e-5, 2e-5, 1e-5]
