"""Tests the copies of pretrained models that a run keeps, so that it resumes with the same weights."""

import shutil

from tests.support.training import tiny_bases
from worldreel.train.config import ModelConfig
from worldreel.train.run.checkpoint import pins


def test_lost_copy_of_the_base_model_is_restored_from_a_path_through_a_symlink(tmp_path):
    """`link/..` is the parent of the link's target, and not the folder that holds the link."""
    tiny_bases.write("cogvideox", tmp_path / "models/base")
    (tmp_path / "link").symlink_to(tmp_path / "models/base")
    model = ModelConfig(base=f"{tmp_path}/link/../base")
    run_folder = tmp_path / "run"
    versions = pins.pin_versions(model, run_folder, {})
    copy = run_folder / pins.FOLDER / versions[model.base]
    shutil.rmtree(copy)

    assert pins.pin_versions(model, run_folder, versions) == versions
    assert list(copy.glob("transformer/*.safetensors"))
