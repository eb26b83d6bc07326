"""The model that ships does what its page says, and rooms are made for training without further commands."""

import re
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import numpy as np
import pytest

from worldreel.annotate.datasets.synthetic import rooms as made_rooms
from worldreel.pipelines.evaluate.model import camera_control
from worldreel.pipelines.evaluate.model import rooms as rooms_evaluation
from worldreel.pipelines.generate import run as generate
from worldreel.pipelines.generate.generator import ClipGenerator
from worldreel.pipelines.train import rooms
from worldreel.shared import shards
from worldreel.shared.config import load
from worldreel.shared.errors import InputError
from worldreel.train.config import ModelConfig, TrainRecipe
from worldreel.train.config.model import SHIPPED as SHIPPED_FOLDER
from worldreel.train.data.stream import Stream
from worldreel.train.experiments.recipes import ROOMS, SHIPPED, SHIPPED_CAMERA, SHIPPED_MOTION
from worldreel.train.generate.sampling import Sampler
from worldreel.train.run.checkpoint import record


@pytest.mark.slow
def test_bundled_model_generates_accurate_geometry_and_the_motion_that_the_prompt_describes():
    """Scores are averaged over two held-out synthetic rooms.

    The thresholds are a little worse than what the weights reach.
    """
    generate_clip = generate.generator(None)
    scores = []
    for number in rooms.HELD_OUT[:2]:
        room = partial(made_rooms.clip, number, **generate.size_of(None).model_dump())
        true = room()
        true_other = room(reverse="object")
        clip, other = (generate_clip(true.rgb[0], version.caption) for version in (true, true_other))
        assert clip.shape == (17, 128, 192)
        reversed_object = rooms_evaluation.score_reversed_object(clip, other, true, true_other)
        flow_px = np.median(np.linalg.norm(clip.flow.backward - true.flow.backward, axis=-1))
        scores.append(vars(rooms_evaluation.score(clip, true, None)) | reversed_object | {"flow_px": flow_px})

    mean = {name: np.mean([score[name] for score in scores]) for name in scores[0]}
    assert mean["second_half"] > mean["copied_second_half"] + 7
    assert mean["mask_iou_of_all"] > 0.78
    assert mean["depth_log_rmse"] < 0.1
    assert mean["camera_deg"] < 1.6
    assert mean["scene_flow"] < 0.25
    assert mean["flow_px"] < 0.3
    assert mean["object_obeys"] == 1
    assert mean["rest_px"] < 2.6
    assert mean["others_px"] < 4.7


@pytest.mark.slow
def test_bundled_model_follows_a_camera_path():
    generate_clip = generate.generator(None)
    true = made_rooms.clip(rooms.HELD_OUT[1], **generate.size_of(None).model_dump(), path=0)
    clip = generate_clip(true.rgb[0], true.caption, camera_control._make_camera_condition(true))
    last = true.cameras.world_from_cam[-1]
    rotation_error = camera_control._angle(camera_control.locate_last_camera(clip.rgb, true), last)
    assert rotation_error < 0.15 * camera_control._angle(np.eye(4), last)


def test_the_shipped_model_was_trained_by_its_recipes():
    stored = load(TrainRecipe, SHIPPED_FOLDER / "recipe.yaml")
    parallel = SHIPPED.parallel.changed(compile=True, precision="bfloat16")
    assert stored == SHIPPED.changed(parallel=parallel, latent_cache_gb=1000.0)
    assert record.of_model(SHIPPED_FOLDER / "model").step == SHIPPED.num_steps
    added = {"decoder": SHIPPED_MOTION.model.decoder, "conditions": SHIPPED_CAMERA.model.conditions}
    assert load(ModelConfig, SHIPPED_FOLDER / "model" / "model.yaml") == SHIPPED.model.changed(**added, fps=8.0)


@pytest.mark.slow
def test_sampling_options_that_a_model_was_not_trained_for_are_reported(capsys):
    ClipGenerator(None, Sampler(steps=20, guidance=6.0)).warn([])
    assert re.search(r"use --steps 1\.\n.*use --guidance 1", capsys.readouterr().err)


@pytest.mark.slow
def test_synthetic_rooms_render_to_a_dataset_with_train_and_test_splits(tmp_path):
    folder = rooms.render("7-9", tmp_path, held_out=1)
    stream = Stream(folder, seed=0, batch=2, sizes=ROOMS.sizes)
    assert {stream[position].clip_id for position in range(6)} == {"room-7", "room-8", "room-9"}
    assert Stream(folder, seed=0, batch=1, sizes=ROOMS.sizes, splits=("test",))[0].clip_id == "room-90000000"

    # The folder is reused only for the same rooms at the same size.
    assert rooms.render("7-9", tmp_path) == folder
    with pytest.raises(InputError, match="holds 3 other rooms than rooms:7-10"):
        rooms.render("7-10", tmp_path)
    with pytest.raises(InputError, match="at 17x64x96"):
        rooms.render("7-9", tmp_path, rooms.SMALL.changed(frames=17))


def test_synthetic_rooms_are_rendered_once_if_several_ranks_ask_for_them(tmp_path, monkeypatch):
    written = []
    write = shards.write_shard
    monkeypatch.setattr(shards, "write_shard", lambda *arguments: (written.append(arguments[1]), write(*arguments)))
    with ThreadPoolExecutor() as ranks:
        assert set(ranks.map(lambda _: rooms.render("2", tmp_path), range(3))) == {str(tmp_path)}
    assert written == ["rooms-00000000"]
