"""`annotate --redo` through the command.

The law that it gives the clips of a fresh run is in tests/annotate/test_owners.py.
"""

import json
import shutil
from pathlib import Path

import numpy as np
import pytest

from tests.support import scene
from tests.support.command import KNOWN_FOCAL, SMALL, worldreel
from tests.support.networks.text_models import chat_server
from worldreel.annotate.labels import Labels
from worldreel.annotate.provenance import StageOutput, record
from worldreel.curate import measure
from worldreel.curate.check import Check
from worldreel.curate.checks import Checks
from worldreel.pipelines.annotate.redo import find_conflicts, label_keys, text_licences
from worldreel.pipelines.maintain.options import label_options
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared import shards
from worldreel.shared.shards import codecs

pytestmark = pytest.mark.usefixtures("with_cached_work")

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
def test_relabeling_with_a_changed_option_writes_the_same_shards_as_a_fresh_run(
    fresh: Path, tmp_path: Path, first: tuple[str, ...], is_kept: bool
) -> None:
    """Stages that the option does not affect are reused, unless their labels were stored with a lossy codec."""
    video = fresh.with_name("video.mp4")
    redone = tmp_path / "redone"
    annotate(video, redone, *first)

    annotate(video, redone, PLAIN, CHANGE, "--redo")

    tars = [[tar.read_bytes() for tar in out.glob("shards/*.tar")] for out in (redone, fresh)]
    assert tars[0] == tars[1]
    assert len(list(shards.read_clips(redone))) == 1

    events = map(json.loads, (redone / "journal.jsonl").read_text().splitlines())
    *_, stages_run = (event["cpu"].keys() for event in events if "cpu" in event)
    assert "scene_flow" in stages_run
    assert stages_run.isdisjoint({"flow", "cameras", "dynamic", "alignment"}) == is_kept


@pytest.fixture(scope="module")
def lossy(fresh: Path) -> Path:
    """A run with the default codec, which rounds the labels."""
    annotate(fresh.with_name("video.mp4"), fresh.with_name("lossy"))
    return fresh.with_name("lossy")


@pytest.mark.slow
def test_new_labels_get_new_scores(lossy: Path, tmp_path: Path) -> None:
    redone = shutil.copytree(lossy, tmp_path / "redone")
    annotate(lossy.with_name("video.mp4"), redone, "--redo", "--set=flow.descents=2")

    (before,), (after,) = shards.read_clips(lossy), shards.read_clips(redone)
    assert after.scores["rigid_flow_worst_px"] != before.scores["rigid_flow_worst_px"]


@pytest.mark.slow
@pytest.mark.parametrize("change", ["caption", "pointmaps"])
def test_relabeling_that_keeps_the_labels_keeps_their_scores(lossy: Path, tmp_path: Path, change: str) -> None:
    redone = shutil.copytree(lossy, tmp_path / "redone")
    with chat_server() as server:
        options = server.options if change == "caption" else ["store.pointmaps=dense"]
        annotate(lossy.with_name("video.mp4"), redone, "--redo", *(f"--set={option}" for option in options))

    (before,), (after,) = shards.read_clips(lossy), shards.read_clips(redone)
    assert after.caption if change == "caption" else after.points
    assert after.scores == before.scores


def test_a_plug_in_is_measured_again_because_it_may_read_the_caption(monkeypatch: pytest.MonkeyPatch) -> None:
    class Words(Check):
        def measure(self, view):
            return {"words": float(len(view.clip.caption.split()))}

    checks = [*Checks(), ("words", Words())]
    monkeypatch.setattr(measure, "Checks", lambda: checks)
    clip = scene.tiny().with_(caption="two words")

    scores = measure.scores(clip, ["flow_cycle", "words"], known={"words": 5.0, "fb_ok": 0.125})

    assert (scores["words"], scores["fb_ok"]) == (2, 0.125)


def test_reused_caption_and_embedding_keep_the_licences_of_their_models(tmp_path: Path) -> None:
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
        ("open", "depth.long_side_px=364", False, False),
        ("paper", "depth.refine=false", False, False),
    ],
)
def test_labeling_can_resume_only_if_the_changed_options_concern_speed_or_memory(
    name, option, resumes, keeps_keys
) -> None:
    """An option that may change the numerical results also changes the labels' cache keys."""
    before = annotate_recipe(name, [])
    now = annotate_recipe(name, [option])

    for saved, recipe in ((before, now), (now, before)):
        assert (not find_conflicts(saved.model_dump(mode="json"), recipe)) == resumes
    assert (label_keys(now) == label_keys(before)) == keeps_keys
    assert (label_options(now) == label_options(before)) == keeps_keys


def test_clip_provenance_records_a_tuning_option_only_if_it_changes_the_results() -> None:
    plan = annotate_recipe("paper", ["depth.decode_chunk=4", "depth.low_memory=true"]).plan
    recorded = record({stage: StageOutput(Labels()) for stage in plan.stages}, plan.stage_keys())
    assert {name: provenance["options"] for name, provenance in recorded.items() if "options" in provenance} == {
        "depth": {"decode_chunk": 4}
    }
