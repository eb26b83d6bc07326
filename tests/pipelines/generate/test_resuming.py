"""Repeating `worldreel generate --list`: only a changed row replaces its clip."""

import json
import shutil

import numpy as np
import pytest
from PIL import Image

import worldreel as api
from tests.support.command import refusal, terminal_output, worldreel
from tests.support.training import examples
from worldreel.pipelines.generate import generator
from worldreel.shared import config, shards
from worldreel.shared.errors import InputError
from worldreel.train.config import Conditions, Size
from worldreel.train.experiments.recipes import TINY
from worldreel.train.saved import saving

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("with_cached_work")]


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    """A model with random weights and the camera condition."""
    folder = tmp_path_factory.mktemp("model")
    saving.save(examples.built(sampling_steps=1, guidance=1.0, conditions=Conditions(camera={})), folder)
    (folder / "recipe.yaml").write_bytes(config.save(TINY.changed(sizes=(Size(frames=9, height=16, width=32),))))
    return folder


@pytest.fixture(autouse=True)
def _inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Image.new("RGB", (32, 16), "red").save("a.png")
    _write_path("left.npz", -0.1)
    _write_path("right.npz", 0.1)
    (tmp_path / "list.csv").write_text("image,prompt\na.png,one\n")


def _write_path(name, x):
    poses = np.tile(np.eye(4), (2, 1, 1))
    poses[1, 0, 3] = x
    np.savez(name, poses=poses, intrinsics=[30, 30, 16, 8])


def _clips(folder="out"):
    return {clip.id: clip.caption for clip in shards.read_clips(folder)}


def _record_as_earlier_release(out):
    """Removes the facts that earlier releases did not record."""
    (path,) = out.glob(".worldreel/*/record.json")
    record = json.loads(path.read_text())
    for result in record["results"].values():
        for name in ("row", "camera", "--camera-scale", "read_columns", "unread_columns"):
            result["facts"].pop(name, None)
    path.write_text(json.dumps(record))


@pytest.mark.parametrize(
    ("first", "second"),
    [(["--camera=left.npz"], ["--camera=right.npz"]), (["--camera=left.npz"], []), ([], ["--camera=left.npz"])],
)
def test_resumed_generate_rejects_a_different_camera_path_but_accepts_an_edited_prompt(model, tmp_path, first, second):
    command = ("generate", model, "out", "--list", "list.csv")
    worldreel(*command, *first)
    before = _clips()

    assert "camera" in refusal(*command, *second).rpartition("a.mp4")[2]
    (tmp_path / "list.csv").write_text("image,prompt\na.png,two\n")
    assert "camera" in refusal(*command, *second).rpartition("a.mp4")[2]
    assert _clips() == before

    worldreel(*command, *first)
    assert list(_clips().values()) == ["two"]


def test_resumed_generate_compares_camera_files_by_content_and_not_by_name(model, tmp_path):
    api.generate("list.csv", "out", run=model, camera="left.npz")
    (tmp_path / "left.npz").rename("moved.npz")
    (tmp_path / "list.csv").write_text("image,prompt\na.png,two\n")
    api.generate("list.csv", "out", run=model, camera="moved.npz")

    _write_path("moved.npz", 0.05)
    with pytest.raises(InputError, match="was generated with camera"):
        api.generate("list.csv", "out", run=model, camera="moved.npz")


def test_resumed_generate_refuses_to_overwrite_a_clip_whose_id_changed_for_no_known_reason(model, monkeypatch):
    api.generate("list.csv", "out", run=model)
    monkeypatch.setattr(generator.ClipGenerator, "clip_id", lambda *_, **__: "of a future option")
    with pytest.raises(InputError, match="was generated with other settings"):
        api.generate("list.csv", "out", run=model)


def test_another_camera_scale_is_refused_but_a_row_may_change_its_own(model, tmp_path):
    command = ("generate", model, "out", "--list", "list.csv", "--camera=left.npz")
    worldreel(*command, "--camera-scale=0.5")
    assert "was generated with --camera-scale 0.5" in refusal(*command)
    (tmp_path / "list.csv").write_text("image;prompt;Camera Scale\na.png;one;2,0E-01\n")
    assert "moves by 0.02 " in terminal_output(*command)


def test_columns_with_the_users_own_notes_are_not_read(model, tmp_path):
    (tmp_path / "list.csv").write_text("image,prompt\na.png,one\na.png,two\n")
    expected = [clip.id for clip in api.generate("list.csv", "plain", run=model)]
    (tmp_path / "list.csv").write_text("image,prompt,camera,camera_scale\na.png,one,pan left,wide\na.png,two,f/2.8,\n")
    assert [clip.id for clip in api.generate("list.csv", "out", run=model)] == expected


@pytest.mark.parametrize(
    ("cells", "complaint"),
    [
        ("paths/left.json,1", "line 2: the column `camera` has"),
        ("lefd.npz,1", "lefd.npz: no such file"),
        ("left.npz,-1", "line 2: camera_scale is -1"),
    ],
)
def test_a_mistake_in_a_camera_column_is_refused(model, tmp_path, cells, complaint):
    (tmp_path / "list.csv").write_text(f"image,prompt,camera,camera_scale\na.png,one,{cells}\n")
    assert complaint in refusal("generate", model, "out", "--list", "list.csv")


def test_a_row_is_refused_if_the_model_cannot_follow_its_path(model, tmp_path):
    saving.save(examples.built(sampling_steps=1, guidance=1.0), tmp_path / "plain")
    shutil.copy(model / "recipe.yaml", "plain")
    (tmp_path / "list.csv").write_text("image,name,camera\na.png,new,left.npz\n")

    assert "without the condition `camera`" in refusal("generate", "plain", "out", "--list=list.csv")


@pytest.mark.parametrize("first_cells", ["pan left,", "left.npz,wide"])
def test_regenerating_after_fixing_the_camera_columns_gives_the_same_clips_as_a_fresh_run(model, tmp_path, first_cells):
    header = "image,name,camera,camera_scale\n"
    (tmp_path / "list.csv").write_text(f"{header}a.png,a,{first_cells}\n")
    api.generate("list.csv", "out", run=model)
    (tmp_path / "list.csv").write_text(f"{header}a.png,a,left.npz,0.5\na.png,b,right.npz,2\n")

    api.generate("list.csv", "out", run=model)
    api.generate("list.csv", "fresh", run=model)

    assert _clips() == _clips("fresh")


def test_clip_of_an_earlier_release_is_kept_and_replaced_only_with_redo(model, tmp_path):
    command = ("generate", model, "out", "--list=list.csv", "--camera=left.npz")
    worldreel(*command)
    _record_as_earlier_release(tmp_path / "out")
    assert "Skipping 1 clip" in terminal_output(*command)
    (tmp_path / "list.csv").write_text("image,prompt\na.png,two\n")

    assert "add --redo" in refusal(*command)
    worldreel(*command, "--redo")
    assert list(_clips().values()) == ["two"]


def test_redo_with_other_options_gives_the_clips_of_a_new_folder(model):
    api.generate("list.csv", "out", run=model)

    api.generate("list.csv", "out", run=model, seed=1, redo=True)
    api.generate("list.csv", "fresh", run=model, seed=1)

    assert _clips() == _clips("fresh")


def test_the_camera_scale_of_a_row_replaces_that_of_the_command(model, tmp_path):
    (tmp_path / "list.csv").write_text("image,camera,camera_scale\na.png,left.npz,2\n")

    assert "moves by 0.20 " in terminal_output("generate", model, "out", "--list=list.csv", "--camera-scale=0.5")


@pytest.mark.parametrize(
    ("option", "path"), [("--list=list.csv", "out/videos"), ("--image=a.png", "out/look/index.html")]
)
def test_a_pipe_gets_only_the_path_of_the_result(model, option, path):
    assert worldreel("generate", model, "out", option, "--camera=left.npz") == f"{path}\n"


def test_resumed_generate_fails_and_keeps_the_clip_if_its_camera_file_was_deleted(model, tmp_path):
    path = (tmp_path / "left.npz").rename("left.pose")
    (tmp_path / "list.csv").write_text("image,prompt,camera\na.png,one,left.pose\n")
    command = ("generate", model, "out", "--list", "list.csv")
    worldreel(*command)
    before = _clips()
    path.unlink()

    assert "there is no such file" in refusal(*command)
    assert _clips() == before


def test_resumed_generate_fails_if_a_camera_file_without_an_extension_was_deleted(model, tmp_path):
    path = (tmp_path / "left.npz").rename("left")
    (tmp_path / "list.csv").write_text("image,prompt,camera\na.png,one,left\n")
    command = ("generate", model, "out", "--list", "list.csv")
    worldreel(*command)
    path.unlink()
    assert "the column `camera`" in refusal(*command)
