"""`annotate --redo` through the command. The law that it gives the clips of a fresh run is in tests/annotate/test_owners.py."""

import json
from pathlib import Path

import numpy as np
import pytest

from pipelines.annotate.redo import text_licences
from shared import shards
from shared.shards import codecs
from tests.support import scene
from tests.support.command import KNOWN_FOCAL, SMALL, worldreel

PLAIN, CHANGE = "--set=store.codec=plain", "--set=motion.max_speed_ratio=3"


def annotate(video: Path, out: Path, *options: str) -> None:
    worldreel("annotate", video, out, "--recipe=embedded", "--inline", *SMALL, KNOWN_FOCAL, *options)


@pytest.fixture(scope="module")
def fresh(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run that had the changed options from the start. Its video lies beside it."""
    video = tmp_path_factory.mktemp("redo") / "video.mp4"
    video.write_bytes(codecs.encode_rgb(scene.clip("lateral", frames=9, height=96, width=128, focal=120.0).rgb, 24.0))
    annotate(video, video.with_name("fresh"), PLAIN, CHANGE)
    return video.with_name("fresh")


@pytest.mark.parametrize(("first", "is_kept"), [((PLAIN,), True), ((), False)], ids=["lossless", "lossy"])
def test_a_redo_stores_the_bytes_of_a_fresh_run(
    fresh: Path, tmp_path: Path, first: tuple[str, ...], is_kept: bool
) -> None:
    video, redone = fresh.with_name("video.mp4"), tmp_path / "redone"
    annotate(video, redone, *first)
    annotate(video, redone, PLAIN, CHANGE, "--redo")
    tars = [[tar.read_bytes() for tar in out.glob("shards/*.tar")] for out in (redone, fresh)]
    assert tars[0] == tars[1]
    assert len(list(shards.read_clips(redone))) == 1
    events = map(json.loads, (redone / "journal.jsonl").read_text().splitlines())
    *_, last = (event["cpu"].keys() for event in events if "cpu" in event)
    assert "scene_flow" in last
    assert last.isdisjoint({"flow", "cameras", "dynamic", "alignment"}) == is_kept


def test_a_kept_caption_or_embedding_keeps_the_licence_of_its_model(tmp_path: Path) -> None:
    (tmp_path / "embedding.yaml").write_text(
        "embedding: {kind: transformers, model: mine, weights_licence: CC-BY-NC-4.0}"
    )
    out, clip = str(tmp_path), scene.tiny()
    assert text_licences(clip, out) == set()
    described = clip.with_(caption_source="a (b) (licence: Custom (v2))", embedding=np.ones(1, np.float32))
    assert text_licences(described, out) == {"Custom (v2)", "CC-BY-NC-4.0"}
