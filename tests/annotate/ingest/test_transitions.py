"""Dissolves, fades and wipes end a shot, and no clip has their frames."""

import json
from pathlib import Path

import cv2
import numpy as np
import pytest
import yaml

from tests.annotate.ingest.test_layout import without_lens_search
from tests.benchmarks.bench_transitions import H264, detect
from tests.support import command, edits, videos
from worldreel.annotate.ingest.cut import Cut, Span, screen_and_cut
from worldreel.annotate.ingest.sampling import TIME_SCORES
from worldreel.annotate.ingest.screen import Screen
from worldreel.shared import shards, video
from worldreel.shared.shards.selection import read_selection


def pan(count: int, seed: int, speed_px: int = 1) -> list[np.ndarray]:
    """A pan over a texture with coarse and fine details."""
    rng = np.random.default_rng(seed)
    width = 128 + speed_px * count
    layers = [px * cv2.resize(rng.normal(size=(96 // px, width // px, 3)), (width, 96)) for px in (4, 8, 24)]
    wide = np.clip(128 + 3 * sum(layers), 0, 255).astype(np.uint8)
    return [wide[:, speed_px * t :][:, :128].copy() for t in range(count)]


def exposed(frames: list[np.ndarray], times: tuple, gains: tuple) -> list[np.ndarray]:
    return [(rgb * np.interp(t, times, gains)).astype(np.uint8) for t, rgb in enumerate(frames)]


def spans_of(frames: list[np.ndarray], folder: Path, cut: Cut) -> list[Span]:
    return screen_and_cut(
        video.probe(videos.write(folder / "a.mp4", frames, options=H264)), without_lens_search(cut), Screen()
    )


@pytest.mark.parametrize("kind", edits.KINDS)
def test_the_frames_of_a_transition_are_found(kind: str) -> None:
    detected = detect(edits.join(pan(32, 1), pan(32, 2), kind, 12), 24)
    assert set(range(21, 31)) <= detected <= set(range(15, 37))


def test_fast_pans_lighting_changes_and_hard_cuts_are_not_detected_as_gradual_transitions() -> None:
    black = [np.zeros((96, 128, 3), np.uint8)]
    videos_without_transition = {
        "fast pan": pan(40, 1, speed_px=8),
        "shadow": exposed(pan(40, 1), (10, 20, 30), (1, 0.65, 1)),
        "dimmed light": exposed(pan(40, 1, speed_px=0), (10, 30), (1, 0.3)),
        "cut": pan(20, 1) + exposed(pan(20, 2), (0,), (0.6,)),
        "cut from black": black * 10 + pan(20, 1),
        "black": black * 10,
        "one frame": pan(1, 1),
    }

    assert [name for name, frames in videos_without_transition.items() if detect(frames, 24)] == []


@pytest.mark.slow
def test_dissolve_detection_does_not_depend_on_its_position_in_the_video() -> None:
    joined = edits.join(pan(140, 1), pan(40, 2), "dissolve", 8)
    alone = {number + 110 for number in detect(joined[110:], 8)}
    assert alone >= set(range(132, 140))
    for start in range(0, 110, 5):
        assert {number + start for number in detect(joined[start:], 8)} == alone


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["dissolve", "fade to black"])
def test_dissolves_and_fades_are_excluded_from_clips_but_count_towards_the_duration(kind: str, tmp_path: Path) -> None:
    frames = pan(30, 3) + edits.join(pan(42, 1), pan(42, 2), kind, 12)

    first, second, transition, third = spans = spans_of(frames, tmp_path, Cut())

    assert [span.reason.partition(":")[0] for span in spans] == ["", "", "transition", ""]
    assert first.frames[-1] < 30 <= second.frames[0]
    assert second.frames[-1] < transition.frames[0] <= 60
    assert 71 <= transition.frames[-1] < third.frames[0]

    seconds = sum(span.scores.get(name, 0) for span in spans for name in TIME_SCORES)
    assert seconds == pytest.approx(len(frames) / 24, abs=0.01)


@pytest.mark.slow
def test_fades_at_the_ends_of_a_video_are_cut_off(tmp_path: Path) -> None:
    spans = spans_of(exposed(pan(41, 1), (0, 12, 28, 40), (0, 1, 1, 0)), tmp_path, Cut())
    assert [span.frames.tolist() for span in spans if not span.reason] == [list(range(12, 29))]


def remove_rules(dataset_folder: Path) -> None:
    """Removes the cutting rules from a dataset's stored configuration, as if an earlier release had written it."""
    recipe = yaml.safe_load((dataset_folder / "recipe.yaml").read_text())
    del recipe["cut"]["rules"], recipe["cut"]["rules_off"]
    (dataset_folder / "recipe.yaml").write_text(yaml.safe_dump(recipe))

    (path,) = dataset_folder.glob("manifest/*.jsonl")
    head, _, rest = path.read_text().partition("\n")
    run = json.loads(head, object_hook=lambda entry: {key: entry[key] for key in entry if not key.startswith("rules")})
    path.write_text(f"{json.dumps(run)}\n{rest}")


@pytest.mark.slow
def test_dataset_from_before_transition_detection_keeps_its_clips_and_curate_rejects_the_dissolve(
    tmp_path: Path,
) -> None:
    source = tmp_path / "videos"
    source.mkdir()
    dataset_folder = tmp_path / "out"
    videos.write(source / "a.mp4", edits.join(pan(7, 1), pan(16, 2), "dissolve", 5), options=H264)

    def annotate(*options: str) -> dict[str, int]:
        rate = "--set=cut.fps=24", "--set=cut.frames=9"
        small = "--recipe=embedded", "--inline", *command.SMALL, command.KNOWN_FOCAL, *rate
        command.worldreel("annotate", source, dataset_folder, *small, *options)
        return {clip.id: clip.frames[0] for clip in shards.read_clips(dataset_folder)}

    earlier = annotate("--set=cut.rules=1", "--set=cut.min_content=100")
    remove_rules(dataset_folder)

    command.worldreel("curate", dataset_folder, "--set=report.previews=0", code=1)  # a flat texture has no depth
    rows = read_selection(dataset_folder).to_pylist()
    assert [(earlier[row["clip_id"]], row["keep"]) for row in rows if "one_shot" in str(row["reasons"])] == [(0, False)]

    # Resuming and relabeling keep the same clips until the user turns the detection on.
    assert annotate("--set=cut.min_content=100") == earlier
    assert annotate("--set=cut.min_content=101", "--redo") == earlier
    assert min(annotate("--set=cut.rules=6", "--redo").values()) >= 7
