"""Commands accept an unambiguous prefix of a clip's ID."""

from pathlib import Path

import numpy as np
import pytest

from tests.support import scene
from tests.support.command import refusal, terminal_output
from worldreel.curate.find import find_row
from worldreel.shared import shards
from worldreel.shared.errors import InputError

COMMANDS = ("export out", "export out --format=realestate10k", "look out", "curate out --explain", "clips out --like")


@pytest.fixture(autouse=True)
def dataset(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    for clip_id in ("room-10", "room-1", "f00d1234"):
        clip = scene.tiny("lateral").cut(0, 1).with_(id=clip_id, embedding=np.ones(1, np.float32))
        item = (clip_id, shards.encode(clip, shards.Store()), shards.index_row(clip))
        shards.write_shard("out/shards", clip_id[::-1], [item])


@pytest.mark.slow
@pytest.mark.parametrize("command", COMMANDS)
def test_a_prefix_acts_like_the_whole_id(command: str) -> None:
    words = command.split()
    terminal_output(*words, "f00d")  # a first export prints other counts than a repeated one

    assert terminal_output(*words, "f00d") == terminal_output(*words, "f00d1234")


@pytest.mark.parametrize("command", COMMANDS)
def test_an_ambiguous_prefix_is_refused_with_its_candidates(command: str) -> None:
    assert "room-1, room-10" in refusal(*command.split(), "room")


def test_exact_clip_id_wins_over_a_longer_id_with_that_prefix() -> None:
    assert find_row("out", "room-1")["clip_id"] == "room-1"


def test_a_prefix_needs_four_characters() -> None:
    with pytest.raises(InputError, match="the nearest is f00d1234"):
        find_row("out", "f00")
