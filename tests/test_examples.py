"""The scripts in examples/ run as they stand. tests/pipelines/test_extend.py runs the plug-ins."""

import runpy
import sys
from pathlib import Path

import pytest

from shared.shards import read_clips
from tests.support import scene, shot
from tests.support.command import worldreel

ROOT = Path(__file__).resolve().parents[1]


def run(name: str, monkeypatch: pytest.MonkeyPatch, *arguments: object) -> dict:
    monkeypatch.setattr(sys, "argv", [name, *map(str, arguments)])
    return runpy.run_path(str(ROOT / "examples" / name), run_name="__main__")


def test_kept_clips_are_read_in_batches(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    worldreel("curate", shot.store([scene.tiny("orbit")], tmp_path), "--set=report.previews=0")
    names = run("dataloader.py", monkeypatch, tmp_path)
    assert names["rgb"].shape == (1, 9, 3, 96, 128)
    assert names["has_depth"].all()


def test_each_prompt_gets_a_clip_and_a_page(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    prompts = ["a red ball rolls to the left", "the camera pans right"]
    run("generate_and_view.py", monkeypatch, ROOT / "train/weights/rooms/room.png", tmp_path, *prompts)
    assert sorted(clip.caption for clip in read_clips(tmp_path, ["cameras"])) == prompts
    assert all(prompt in (tmp_path / str(number) / "index.html").read_text() for number, prompt in enumerate(prompts))
