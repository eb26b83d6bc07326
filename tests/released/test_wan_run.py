"""An unfinished Wan run of an earlier release opens, resumes and generates. `add_wan.py` stores such runs."""

import tarfile
from pathlib import Path

import numpy as np
import pytest

from tests.released.add import HERE
from tests.released.add_wan import COMMAND, FOLDER
from tests.support.command import worldreel
from tests.support.training import runs
from worldreel.shared import shards
from worldreel.shared.clip import AnnotatedClip

pytestmark = pytest.mark.slow


@pytest.fixture(params=sorted(path.name.partition(".")[0] for path in FOLDER.glob("*.tar.xz")))
def run_folder(request: pytest.FixtureRequest, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Unpacks a stored run with its dataset and its base, and enters the folder in which its command was typed."""
    with tarfile.open(FOLDER / f"{request.param}.tar.xz") as tar:
        tar.extractall(tmp_path, filter="data")
    monkeypatch.chdir(tmp_path / request.param)
    return Path("run")


def generate(run_folder: Path, *options: object) -> AnnotatedClip:
    worldreel("generate", run_folder, "new", "--image", HERE / "first.png", "--prompt", "a red ball", *options)
    (clip,) = shards.read_clips("new")
    assert clip.shape == (9, 32, 64)
    return clip


def test_checkpoint_of_an_earlier_wan_run_generates_only_a_video_before_the_decoders_phase(run_folder: Path) -> None:
    clip = generate(run_folder, "--step", 1)

    assert clip.rgb.std() > 0
    assert clip.depth is None


@pytest.mark.usefixtures("without_plots")
def test_earlier_wan_run_resumes_by_repeating_its_command_and_then_generates(run_folder: Path) -> None:
    worldreel(*COMMAND)

    assert [start["step"] for start in runs.events(run_folder, "start")] == [0, 1]
    assert [step for step, _ in runs.losses(run_folder)] == [1, 2, 3, 4]
    assert not runs.events(run_folder, "options_changed")
    assert np.isfinite(generate(run_folder).depth.z).all()
