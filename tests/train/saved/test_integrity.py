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
from worldreel.train.run.preflight import dry_run
from worldreel.train.saved import loading

pytestmark = pytest.mark.slow

IMAGE = SHIPPED / "room.png"
DECODER = f"decoder/{loading.WEIGHTS}"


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


def test_copied_and_published_models_generate_the_same_video_as_their_run(run, copied, tmp_path):
    worldreel("publish", copied, tmp_path / "published")
    expected = generate(run, tmp_path / "of run")
    for model in (copied, tmp_path / "published"):
        assert np.array_equal(generate(model, tmp_path / f"of {model.name}"), expected)
    assert "has no checkpoints" in refusal("publish", copied, tmp_path / "other", "--step=1")


@pytest.mark.parametrize("harm", [lambda path: path.unlink(), cut_off], ids=["missing", "cut off"])
@pytest.mark.parametrize("has_checksums", [True, False])
def test_loading_a_model_reports_any_missing_or_truncated_file(copied, harm, has_checksums):
    if not has_checksums:
        (copied / "training.json").write_text('{"step": 1}')
    paths = [path for path in copied.glob("*/*") if has_checksums or path.parent.name not in ("scheduler", "tokenizer")]
    assert len(paths) >= 8

    for path in paths:
        content = path.read_bytes()
        harm(path)
        with pytest.raises(InputError, match=f"{path.parent}/.*{path.suffix}: is (missing|damaged)"):
            loading.load(copied)
        path.write_bytes(content)


def test_generate_publish_and_train_reject_a_model_with_a_missing_text_encoder(copied, small, tmp_path):
    shutil.rmtree(copied / "text_encoder")
    message = f"{copied}/text_encoder/config.json: is missing"

    assert message in refusal("generate", copied, tmp_path / "new", "--image", IMAGE)
    assert message in refusal("publish", copied, tmp_path / "published")

    recipe = quick(("generator", 1), model={"base": str(copied)})
    with pytest.raises(InputError, match=message):
        dry_run.report(recipe, str(small), str(tmp_path / "run"), 1)
    with pytest.raises(InputError, match=message):
        train(recipe, small, tmp_path / "run")


def test_loading_rejects_modified_weights_until_their_checksum_is_deleted(copied):
    flip_a_bit(copied / DECODER)
    with pytest.raises(InputError, match=f"{DECODER}: has changed since training wrote it"):
        loading.load(copied)

    record = json.loads((copied / "training.json").read_text())
    del record["checksums"][DECODER]
    (copied / "training.json").write_text(json.dumps(record))
    loading.load(copied)


def test_edited_model_options_are_used_with_a_warning(copied, caplog):
    options = copied / "model.yaml"
    options.write_text(options.read_text().replace("sampling_steps: 2", "sampling_steps: 3"))
    assert loading.load(copied).config.sampling_steps == 3
    assert [record.message.partition(": ")[0] for record in caplog.records] == [str(options)]


def test_finetuning_accepts_a_base_model_whose_decoder_was_deleted(copied, small, tmp_path):
    shutil.rmtree(copied / "decoder")
    assert train(quick(("generator", 1), model={"base": str(copied)}), small, tmp_path / "run").finished


@pytest.mark.filterwarnings("default")  # theirs are not ours to fix
def test_exported_pipeline_defaults_to_the_models_sampler_settings_and_supports_diffusers_options(copied, tmp_path):
    def call(pipeline, **options):
        size = {"height": 16, "width": 16, "num_frames": 9}
        return pipeline(Image.open(IMAGE), "a room", generator=torch.Generator().manual_seed(0), **size, **options)

    pipeline = DiffusionPipeline.from_pretrained(copied, trust_remote_code=True)
    call(pipeline, num_inference_steps=1, guidance_scale=1.0)
    assert (pipeline.num_timesteps, pipeline.guidance_scale) == (1, 1.0)

    # Without arguments, the steps and the guidance are those of the training recipe.
    output = call(pipeline)
    assert (pipeline.num_timesteps, pipeline.guidance_scale) == (2, 1.5)

    latents = call(pipeline, output_type="latent")
    assert latents.frames.shape == latents.geometry.shape == (1, 3, 16, 2, 2)

    # The pipeline survives being saved by diffusers.
    pipeline.save_pretrained(tmp_path / "saved")
    frames, geometry = call(
        DiffusionPipeline.from_pretrained(tmp_path / "saved", trust_remote_code=True), return_dict=False
    )
    assert np.array_equal(frames, output.frames)
    assert np.array_equal(geometry, output.geometry)
