"""`annotate --redo` through the command. The law that it gives the clips of a fresh run is in tests/annotate/test_owners.py."""

import json
from pathlib import Path

import numpy as np
import pytest

from tests.support import scene
from tests.support.command import KNOWN_FOCAL, SMALL, worldreel
from worldreel.annotate.labels import Labels
from worldreel.annotate.provenance import StageOutput, record
from worldreel.pipelines.annotate.redo import conflicts, label_keys, text_licences
from worldreel.pipelines.maintain.options import label_options
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared import shards
from worldreel.shared.shards import codecs

PLAIN = "--set=store.codec=plain"
CHANGE = "--set=motion.max_speed_ratio=3"


def annotate(video: Path, out: Path, *options: str) -> None:
    worldreel("annotate", video, out, "--recipe=embedded", "--inline", *SMALL, KNOWN_FOCAL, *options)


@pytest.fixture(scope="module")
def fresh(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run that had the changed options from the start. Its video lies beside it."""
    video = tmp_path_factory.mktemp("redo") / "video.mp4"
    video.write_bytes(codecs.encode_rgb(scene.clip("lateral", frames=9, height=96, width=128, focal=120.0).rgb, 24.0))
    annotate(video, video.with_name("fresh"), PLAIN, CHANGE)
    return video.with_name("fresh")


@pytest.mark.slow
@pytest.mark.parametrize(("first", "is_kept"), [((PLAIN,), True), ((), False)], ids=["lossless", "lossy"])
def test_a_redo_stores_the_bytes_of_a_fresh_run(
    fresh: Path, tmp_path: Path, first: tuple[str, ...], is_kept: bool
) -> None:
    video = fresh.with_name("video.mp4")
    redone = tmp_path / "redone"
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
    out = str(tmp_path)
    clip = scene.tiny()
    assert text_licences(clip, out) == set()
    described = clip.with_(caption_source="a (b) (licence: Custom (v2))", embedding=np.ones(1, np.float32))
    assert text_licences(described, out) == {"Custom (v2)", "CC-BY-NC-4.0"}


@pytest.mark.parametrize(
    ("name", "option", "resumes", "keeps_keys"),
    [
        ("open", "flow.pairs_at_once=1", True, True),
        ("open", "flow.compiled=true", True, True),
        ("open", "depth.frames_at_once=8", True, True),
        ("paper", "depth.low_memory=true", True, True),
        ("paper", "depth.decode_chunk=4", True, False),
        ("open", "depth.precision=float32", True, False),
        ("open", "flow.gpus=0.5", True, False),
        ("open", "depth.gpus=0", False, False),
        ("open", "depth.num_tokens=1200", False, False),
        ("paper", "depth.refine=false", False, False),
    ],
)
def test_only_options_of_speed_and_memory_may_change_on_resume(name, option, resumes, keeps_keys) -> None:
    before = annotate_recipe(name, [])
    now = annotate_recipe(name, [option])
    for saved, recipe in ((before, now), (now, before)):
        assert (not conflicts(saved.model_dump(mode="json"), recipe)) == resumes
    assert (label_keys(now) == label_keys(before)) == keeps_keys
    assert (label_options(now) == label_options(before)) == keeps_keys


def test_a_clip_records_a_chunk_that_changes_its_numbers() -> None:
    plan = annotate_recipe("paper", ["depth.decode_chunk=4", "depth.low_memory=true"]).plan
    recorded = record({stage: StageOutput(Labels()) for stage in plan.stages}, plan.stage_keys())
    assert {name: one["options"] for name, one in recorded.items() if "options" in one} == {
        "depth": {"decode_chunk": 4}
    }
