"""Balance, duplicates by embedding, and what the report says of a dataset."""

import sys
from collections import Counter
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from tests.support.browser import CHROMIUM, Browser
from tests.support.command import refusal, worldreel
from tests.support.curation import row, write
from worldreel import ClipDataset
from worldreel.curate import select
from worldreel.curate.corpus import similar
from worldreel.pipelines.recipes import curate_recipe
from worldreel.shared.shards.selection import mixture_of, read_schema, read_selection


def clips(number: int, motion: str, name: str | None, **columns: Any) -> list[dict[str, Any]]:
    instances = [{"instance": 1, "class": name, "direction": "left"}] if name else []
    words = {"camera_motion": [motion, "steady"], "object_motion": instances, "score_dyn_ratio": 0.1 * bool(name)}
    return [row(f"{motion}-{name}-{i}", **words, **columns) for i in range(number)]


@pytest.fixture
def out(tmp_path: Path) -> str:
    dogs = clips(12, "dolly_in", "dog", source="park.mp4") + clips(3, "static", "dog")
    return write(tmp_path, dogs, clips(4, "dolly_in", None) + clips(1, "static", None))


def curate_weights(out: str, *options: str) -> dict[str, float]:
    """Curates the dataset, and returns the sampling weights of the kept clips by their IDs."""
    select.curate(out, curate_recipe("default", ["splits.validation=0", "splits.test=0", *options]))
    return {clip["clip_id"]: clip["weight"] for clip in read_selection(out).to_pylist() if clip["keep"]}


def totals(weights: dict[str, float], part: int) -> dict[str, float]:
    sums: Counter[str] = Counter()
    for clip_id, weight in weights.items():
        sums[clip_id.split("-")[part]] += weight
    return dict(sums)


def test_balancing_equalizes_camera_motion_and_object_class_at_once(out: str) -> None:
    weights = curate_weights(out, "balance.by=[camera_motion, class]")
    assert totals(weights, 0) == pytest.approx({"dolly_in": 10, "static": 10}, rel=1e-3)
    assert totals(weights, 1) == pytest.approx({"dog": 10, "None": 10}, rel=1e-3)


def test_balancing_raises_weights_by_at_most_max_factor(out: str) -> None:
    limited = curate_weights(out, "balance.by=[camera_motion]", "balance.max_factor=2")
    assert totals(limited, 0) == pytest.approx({"dolly_in": 12, "static": 8}, rel=1e-3)


def test_caps_drop_clips_with_a_reason(out: str) -> None:
    assert totals(curate_weights(out, "balance.max_clips.object_motion=6"), 1) == {"dog": 6, "None": 5}
    said = worldreel("curate", out, "--fresh", "--set=balance.max_clips.source=2", "--dry-run")
    assert "10 dropped: Its group already has the maximum number of clips" in said


def test_cap_per_video_prefers_unflagged_clips_regardless_of_index_order(tmp_path: Path) -> None:
    rows = [row(f"c{i}", source="one.mp4", score_dyn_ratio=0.9 if i > 3 else 0.1) for i in range(20)]
    first = curate_weights(write(tmp_path / "a", rows), "balance.max_clips.source=3")
    assert first == curate_weights(write(tmp_path / "b", rows[:2:-1], rows[:3]), "balance.max_clips.source=3")
    assert set(first) < {"c0", "c1", "c2", "c3"}


def test_summary_counts_annotated_and_kept_clips_per_object_class(out: str, tmp_path: Path) -> None:
    write(tmp_path, [row("old"), row("broken", status="failed")], names="y")
    summary = select.curate(out, curate_recipe("default", ["balance.max_clips.class=5"]))
    classes = [(group["name"], group["annotated"], group["kept"]) for group in summary.composition["class"]]
    assert classes == [("dog", 15, 5), ("none", 5, 5), ("unknown", 1, 1)]


def unit(vectors: np.ndarray) -> np.ndarray:
    return (vectors / np.linalg.norm(vectors, axis=-1, keepdims=True)).astype(np.float32)


def test_embedding_deduplication_keeps_the_copy_with_the_users_caption(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    a, near, far = unit(np.array([[1, 0, 0], [1, 0.2, 0], [1, 0, 0.7]])).tolist()
    rows = [
        row("original", embedding=a, phash=0, caption="mine", source="a.mp4"),
        row("later", embedding=a, source="a.mp4"),
        row("mirrored", embedding=near, phash=-1, caption="x", caption_source="model", height=999),
        row("other", embedding=far),
        row("without"),
    ]
    out = write(tmp_path, rows[:1], rows[2:])

    assert set(curate_weights(out)) == {"original", "other", "without"}
    assert "looks like original" in worldreel("clips", out, "--reason", "duplicates")

    # Clips of one video are not compared.
    assert len(curate_weights(write(tmp_path / "one source", rows[:2]))) == 2

    # Without FAISS, the comparison of embeddings must be switched off.
    monkeypatch.setitem(sys.modules, "faiss", None)
    assert "pip install faiss-cpu" in refusal("curate", out)
    assert len(curate_weights(out, "duplicates.min_similarity=null")) == 4


def test_approximate_embedding_search_finds_duplicates_without_false_matches(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(similar, "EXACT_UP_TO", 1000)
    rng = np.random.default_rng(0)
    vectors = unit(rng.normal(size=(30, 64))[rng.integers(0, 30, 3000)] + 0.6 * rng.normal(size=(3000, 64)))
    vectors[-200:] = unit(vectors[:200] + 0.03 * rng.normal(size=(200, 64)))

    embeddings = similar.Embeddings()
    original = embeddings.find_originals(embeddings.add(vectors), np.arange(3000, dtype=np.uint64), 0.93)
    embeddings.close()

    assert (original[:-200] == -1).all()
    assert (original[-200:] == np.arange(200)).mean() > 0.97


@pytest.mark.skipif(CHROMIUM is None, reason="needs Chromium")
def test_report_gallery_escapes_captions_and_filters_by_camera_motion_and_class(tmp_path: Path) -> None:
    caption = '<b>bold</b> "it\'s"'
    out = write(tmp_path, clips(2, "pan_left", "traffic light", caption=caption) + clips(3, "static", "dog"))
    worldreel("curate", out, "--set=report.previews=0")

    with Browser(tmp_path / "profile") as browser:
        browser.open((tmp_path / "report" / "index.html").as_uri())
        assert browser.run("document.querySelector('.caption').textContent") == caption
        for name, value, shown in (("camera", "steady", 5), ("class", "traffic light", 2), ("camera", "static", 0)):
            browser.run(f"filters['{name}'].value = '{value}'; startAtFirstClip()")
            assert browser.run("document.querySelectorAll('article:not([hidden])').length") == shown
        assert browser.errors == []


def test_mixture_and_balance_hold_over_the_training_samples_including_partly_usable_clips(tmp_path: Path) -> None:
    partial = {"score_static_cover": 0.1}
    rows = clips(1, "static", None, dataset="web") + clips(5, "pan_left", None, dataset="web", **partial)
    rows += clips(2, "static", "dog", dataset="clean") + clips(4, "pan_left", "dog", dataset="clean", split="test")
    out = write(tmp_path, rows)

    def count_samples(option: str, part: int) -> dict[str, float]:
        curate_weights(out, option)
        table = read_selection(out, ["clip_id", "split", "weight", "partial_weight"]).to_pylist()
        return totals({r["clip_id"]: r["weight"] + r["partial_weight"] for r in table if r["split"] == "train"}, part)

    assert count_samples("balance.by=[camera_motion]", 0) == pytest.approx({"static": 2.75, "pan_left": 2.75})
    assert count_samples("mixture={web: 1, clean: 1}", 1) == pytest.approx({"None": 2.75, "dog": 2.75})
    assert mixture_of(read_schema(out)) == {"web": 1, "clean": 1}


@pytest.mark.filterwarnings("ignore:.*some clips are left out")
@pytest.mark.parametrize("partial_clips", [False, True])
def test_mixture_holds_over_the_items_of_a_clip_dataset(tmp_path: Path, partial_clips: bool) -> None:
    partial = {"score_static_cover": 0.1, "annotators": {"depth": "network"}}
    rows = clips(1, "static", None, dataset="web") + clips(5, "pan_left", None, dataset="web", **partial)
    out = write(tmp_path, rows + clips(1, "static", "dog", dataset="clean"))
    curate_weights(out, "mixture={web: 1, clean: 1}")

    weights = ClipDataset(out, labels=["rgb"], partial_clips=partial_clips).weights

    assert len(weights) == (7 if partial_clips else 2)
    assert max(weights) == pytest.approx(sum(weights) / 2)


@pytest.mark.parametrize(
    ("option", "reason"),
    [("min_frames=1", "duplicates"), ("best.clips=5", "best"), ("balance.max_clips.class=1", "balance")],
)
def test_first_reason_of_a_partly_usable_clip_names_what_dropped_it(tmp_path: Path, option: str, reason: str) -> None:
    phash = 1 if reason == "duplicates" else None
    out = write(tmp_path, [row("whole", phash=phash), row("partial", phash=phash, score_static_cover=0.1)])
    assert select.curate(out, curate_recipe("default", [option])).main_reasons == {reason: 1}
