"""A model's folder is all that is needed, and a file of it that is missing or damaged is reported before any work."""

import json
import shutil

import numpy as np
import pytest
import torch
from diffusers import DiffusionPipeline
from PIL import Image

from tests.support.command import refusal, worldreel
from tests.support.training.ranks import quick
from tests.support.training.runs import train
from worldreel.shared import shards
from worldreel.shared.errors import InputError
from worldreel.train.config.model import SHIPPED
from worldreel.train.models import world_model
from worldreel.train.run.preflight import dry_run

pytestmark = pytest.mark.slow

IMAGE = SHIPPED / "room.png"
DECODER = f"decoder/{world_model.WEIGHTS}"


@pytest.fixture(scope="module")
def run(small, tmp_path_factory):
    folder = tmp_path_factory.mktemp("run")
    train(quick(("generator", 1), model={"sampling_steps": 2, "guidance": 1.5}), small, folder)
    return folder


@pytest.fixture
def copied(run, tmp_path):
    return shutil.copytree(run / "model", tmp_path / "copied")


def generate(model, out):
    worldreel("generate", model, out, "--list", write_table(out.parent))
    (clip,) = shards.read_clips(out)
    return clip.rgb


def write_table(folder):
    (folder / "list.csv").write_text(f"image,prompt\n{IMAGE},a room\n")
    return folder / "list.csv"


def cut_off(path):
    path.write_bytes(path.read_bytes()[:-20])


def flip_a_bit(path):
    content = path.read_bytes()
    path.write_bytes(content[:-1] + bytes([content[-1] ^ 1]))


def test_a_copy_of_the_model_is_generated_from_and_published(run, copied, tmp_path):
    worldreel("publish", copied, tmp_path / "published")
    expected = generate(run, tmp_path / "of run")
    for model in (copied, tmp_path / "published"):
        assert np.array_equal(generate(model, tmp_path / f"of {model.name}"), expected)
    assert "has no checkpoints" in refusal("publish", copied, tmp_path / "other", "--step=1")


@pytest.mark.parametrize("harm", [lambda path: path.unlink(), cut_off], ids=["missing", "cut off"])
@pytest.mark.parametrize("has_checksums", [True, False])
def test_every_file_that_is_missing_or_damaged_is_named(copied, harm, has_checksums):
    if not has_checksums:
        (copied / "training.json").write_text('{"step": 1}')
    paths = [path for path in copied.glob("*/*") if has_checksums or path.parent.name not in ("scheduler", "tokenizer")]
    assert len(paths) >= 8
    for path in paths:
        content = path.read_bytes()
        harm(path)
        with pytest.raises(InputError, match=f"{path.parent}/.*{path.suffix}: is (missing|damaged)"):
            world_model.load(copied)
        path.write_bytes(content)


def test_no_command_uses_a_model_that_is_not_whole(copied, small, tmp_path):
    shutil.rmtree(copied / "text_encoder")
    said = f"{copied}/text_encoder/config.json: is missing"
    assert said in refusal("generate", copied, tmp_path / "new", "--image", IMAGE)
    assert said in refusal("publish", copied, tmp_path / "published")
    recipe = quick(("generator", 1), model={"base": str(copied)})
    with pytest.raises(InputError, match=said):
        dry_run.report(recipe, str(small), str(tmp_path / "run"), 1)
    with pytest.raises(InputError, match=said):
        train(recipe, small, tmp_path / "run")


def test_other_weights_are_refused_until_their_checksum_is_deleted(copied):
    flip_a_bit(copied / DECODER)
    with pytest.raises(InputError, match=f"{DECODER}: has changed since training wrote it"):
        world_model.load(copied)
    record = json.loads((copied / "training.json").read_text())
    del record["checksums"][DECODER]
    (copied / "training.json").write_text(json.dumps(record))
    world_model.load(copied)


def test_edited_options_are_named_and_used(copied, caplog):
    options = copied / "model.yaml"
    options.write_text(options.read_text().replace("sampling_steps: 2", "sampling_steps: 3"))
    assert world_model.load(copied).config.sampling_steps == 3
    assert [record.message.partition(": ")[0] for record in caplog.records] == [str(options)]


def test_a_base_without_its_decoder_gets_a_new_one(copied, small, tmp_path):
    shutil.rmtree(copied / "decoder")
    assert train(quick(("generator", 1), model={"base": str(copied)}), small, tmp_path / "run").finished


@pytest.mark.filterwarnings("default")  # theirs are not ours to fix
def test_plain_diffusers_has_the_models_sampler_and_its_own_options(copied, tmp_path):
    def call(pipeline, **options):
        size = {"height": 16, "width": 16, "num_frames": 9}
        return pipeline(Image.open(IMAGE), "a room", generator=torch.Generator().manual_seed(0), **size, **options)

    pipeline = DiffusionPipeline.from_pretrained(copied, trust_remote_code=True)
    call(pipeline, num_inference_steps=1, guidance_scale=1.0)
    assert (pipeline.num_timesteps, pipeline.guidance_scale) == (1, 1.0)
    made = call(pipeline)
    assert (pipeline.num_timesteps, pipeline.guidance_scale) == (2, 1.5)
    latents = call(pipeline, output_type="latent")
    assert latents.frames.shape == latents.geometry.shape == (1, 3, 16, 2, 2)
    pipeline.save_pretrained(tmp_path / "saved")
    frames, geometry = call(
        DiffusionPipeline.from_pretrained(tmp_path / "saved", trust_remote_code=True), return_dict=False
    )
    assert np.array_equal(frames, made.frames)
    assert np.array_equal(geometry, made.geometry)
