"""After an input has changed, a command gives the same result in its own folder as in a new one, or changes nothing.

A refusal is right only where the tables here expect it.
"""

import contextlib
import json
import shlex
import shutil
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import cv2
import numpy as np
import pytest
from safetensors.torch import load_file, save_file

from tests.support import living, scene
from tests.support.command import KNOWN_FOCAL, ONE_STEP_EACH, refusal, worldreel
from tests.support.workers import quick
from worldreel.curate.checks import Checks
from worldreel.pipelines.annotate import pools
from worldreel.shared import shards
from worldreel.shared.output import checksums
from worldreel.shared.shards import codecs

pytestmark = pytest.mark.usefixtures("without_plots", "with_cached_work")

CUT = f"{KNOWN_FOCAL} --set=cut.frames=5 --set=cut.min_frames=5 --set=cut.fps=24 --set=cut.height=48 --set=cut.width=64"
ANNOTATE = f"annotate list.csv TO --inline --recipe embedded {CUT}"
NO_CHECKS = " ".join(f"--set=checks.{name}=null" for name in Checks.model_fields)
CURATE = f"curate TO --set=duplicates=null --set=report.previews=0 {NO_CHECKS}"
"""It keeps every clip."""
CONSUMERS = (
    "publish out TO",
    "publish out TO --kept",
    "export out --kept --format realestate10k --workers 1 --to TO",
    "look out --to TO",
    "evaluate audit out TO --workers 1",
)


def run(command: str, to: str = "out") -> str:
    return worldreel(*shlex.split(command.replace("TO", to)))


def stored(folder: str) -> dict[str, bytes]:
    """Every file but the record. A page may name its own folder."""
    paths = (path for path in Path(folder).rglob("*") if path.is_file() and ".worldreel" not in path.parts)
    return {str(path.relative_to(folder)): path.read_bytes().replace(folder.encode(), b"TO") for path in paths}


def write_video(name: str, kind: str, frames: int = 5) -> None:
    clip = scene.clip(kind, frames=3 * frames, height=48, width=64, focal=60.0)
    Path(f"{name}.mp4").write_bytes(codecs.encode_rgb(clip.rgb[::3].copy(), 24.0, crf=14))


def edit_list(old: str, new: str) -> None:
    Path("list.csv").write_text(Path("list.csv").read_text().replace(old, new))


def add_video() -> None:
    write_video("c", "dolly")
    edit_list("b.mp4,", "c.mp4,a hall,MIT\nb.mp4,")


def remove_video() -> None:
    run("remove TO b.mp4")
    edit_list("b.mp4,a room,MIT\n", "")


CHANGES: dict[str, tuple[Callable[[], object], str, bool]] = {
    "licence": (lambda: edit_list("CC-BY-4.0", "CC-BY-NC-4.0"), "", True),
    "video": (lambda: write_video("a", "orbit"), "--changed=replace", True),
    "caption": (lambda: edit_list("a street", "a park"), "", True),
    "recipe": (lambda: None, "--redo --set=cut.height=40", True),
    "added video": (add_video, "", False),
    "removed video": (remove_video, "", False),
}
"""What the user does, what `annotate` is told then, and whether the selection is out of date afterwards."""


def assert_rerun_matches_fresh_run(command: str, folder: str) -> None:
    """Asserts that rerunning a command into its existing `folder` gives the same files as a run into a new folder."""
    shutil.rmtree("result9", ignore_errors=True)
    run(command, folder)
    run(command, "result9")
    rerun_files = stored(folder)
    fresh_files = stored("result9")
    assert rerun_files.keys() == fresh_files.keys(), command
    assert not [name for name in fresh_files if rerun_files[name] != fresh_files[name]], command


@pytest.fixture
def here(tmp_path: Path) -> Iterator[None]:
    with contextlib.chdir(tmp_path):
        yield


@pytest.mark.slow
@pytest.mark.usefixtures("here")
def test_rerun_matches_a_fresh_run_after_a_licence_and_a_video_change(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(pools, "_WORKER", f"{quick.__name__}:QuickWorker")
    check_history("licence", "video")


@pytest.mark.release
@pytest.mark.usefixtures("here")
@pytest.mark.parametrize("change", CHANGES)
def test_rerun_matches_a_fresh_run_after_an_input_changes_with_real_annotators(change: str) -> None:
    check_history(change)


def check_history(*history: str) -> None:
    """Applies the named input changes in turn, and asserts after each that rerun commands match fresh runs.

    Commands that need the selection must fail while it is out of date.
    """
    write_video("a", "follow")
    write_video("b", "lateral")
    Path("list.csv").write_text("video,caption,licence\na.mp4,a street,CC-BY-4.0\nb.mp4,a room,MIT\n")
    run(ANNOTATE)
    run(CURATE)
    for number, command in enumerate(CONSUMERS):
        run(command, f"result{number}")

    for name in history:
        change, options, is_outdated = CHANGES[name]
        before = living.contents(Path("out"))
        change()
        run(f"{ANNOTATE} {options}")
        run(f"{ANNOTATE} {options}", fresh := f"fresh-{name.split()[0]}")
        assert before != living.contents(Path("out")) == living.contents(Path(fresh))

        for number, command in enumerate(CONSUMERS):
            if is_outdated and "--kept" in command:
                files = stored(f"result{number}")
                assert "worldreel curate" in refusal(*command.replace("TO", f"result{number}").split())
                changed = {file for file, _ in stored(f"result{number}").items() ^ files.items()}
                assert all(name == "licence" and file.startswith("exported/") for file in changed)
            elif "--kept" in command:
                assert_rerun_matches_fresh_run(command, f"result{number}")
        if is_outdated:
            assert "worldreel curate" in refusal("clips", "out", "--kept")
            assert "worldreel curate" in refusal("train", "out", "run", *ONE_STEP_EACH)

        run(CURATE)
        run(CURATE, fresh)
        assert living.selected("out") == living.selected(fresh)
        for number, command in enumerate(CONSUMERS):
            assert_rerun_matches_fresh_run(command, f"result{number}")
    assert_rerun_matches_fresh_run("publish out TO --codec plain", "result0")


def generated(folder: str) -> dict[str, Any]:
    clips = shards.read_clips(folder, ["rgb"])
    return {clip.id: (clip.caption, clip.rgb.tobytes()) for clip in clips}


@pytest.mark.slow
@pytest.mark.usefixtures("here")
def test_generate_adds_a_new_clip_and_keeps_earlier_ones_when_model_image_or_prompt_change(trained: Path) -> None:
    """Each added clip must equal the one that the same command generates into an empty folder."""
    shutil.copytree(trained / "run", "run")
    command = "generate run TO --image first.png --steps 1 --guidance 1"
    expected_clips = dict[str, Any]()
    longer = [option.replace("joint}, steps: 1", "joint}, steps: 2") for option in ONE_STEP_EACH]

    def paint(gray: int) -> str:
        cv2.imwrite("first.png", np.full((64, 96, 3), gray, np.uint8))
        return ""

    def train_on() -> str:
        run("publish run TO", "result0")
        worldreel("train", trained / "data", "run", *longer)
        assert_rerun_matches_fresh_run("publish run TO", "result0")
        return ""

    def replace_weights() -> str:
        """Another model of the same step, as after going back."""
        (path,) = Path("run/model/transformer").glob("*.safetensors")
        save_file({name: 0.9 * weight for name, weight in load_file(path).items()}, path, {"format": "pt"})
        metadata = json.loads(Path("run/model/training.json").read_text())
        metadata["checksums"][f"transformer/{path.name}"] = checksums.of_file(str(path))
        Path("run/model/training.json").write_text(json.dumps(metadata))
        return ""

    changes = lambda: paint(99), lambda: paint(30), train_on, replace_weights, lambda: "--seed 3 --prompt a"
    for number, change in enumerate(changes):
        options = change()
        run(f"{command} {options}", "made")
        run(f"{command} {options}", f"fresh{number}")
        expected_clips |= generated(f"fresh{number}")
        assert generated("made") == expected_clips
        assert len(expected_clips) == number + 1
