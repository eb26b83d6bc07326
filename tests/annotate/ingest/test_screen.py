"""Each cheap score against something known: a color, a shift, a bar, libvmaf's integers."""

import itertools
from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support import videos
from worldreel.annotate.ingest import screen
from worldreel.annotate.ingest.screen import QualityMeter, Range, Screen
from worldreel.shared import video
from worldreel.shared.video import Thumbnail, Video


def texture(height: int = 360, width: int = 640, seed: int = 0, sigma: float = 3.0) -> np.ndarray:
    noise = np.random.default_rng(seed).uniform(0, 255, (height, width)).astype(np.float32)
    return cv2.normalize(cv2.GaussianBlur(noise, (0, 0), sigma), None, 0, 255, cv2.NORM_MINMAX).astype(np.uint8)


def measure_frames(images: list[np.ndarray], fps: float = 4.0) -> QualityMeter:
    meter = QualityMeter(sample_seconds=0.5, lowest_fps=8.0)
    for number, luma in enumerate(images):
        bgr = np.repeat(luma[::2, ::2, None], 3, axis=2)
        meter.add(Thumbnail(number, number / fps, luma.shape, number == 0, luma, bgr, luminance=float(luma.mean())))
    return meter


@pytest.fixture(scope="module")
def some_video(tmp_path_factory: pytest.TempPathFactory) -> Video:
    path = tmp_path_factory.mktemp("screen") / "some.mp4"
    videos.write(path, videos.numbered(8), fps=4)
    return video.probe(str(path))


def vmaf_motion2(luma: list[np.ndarray]) -> float:
    """Computes VMAF's `motion2` score with libvmaf's fixed-point arithmetic, as a reference."""
    taps = np.array((3571, 16004, 26386, 16004, 3571), np.int64)

    def blur(image: np.ndarray) -> np.ndarray:
        padded = np.pad(image.astype(np.int64), ((2, 2), (0, 0)), mode="reflect")
        rows = sum(tap * padded[i : i + len(image)] for i, tap in enumerate(taps)) + 128 >> 8
        padded = np.pad(rows, ((0, 0), (2, 2)), mode="reflect")
        return sum(tap * padded[:, i : i + image.shape[1]] for i, tap in enumerate(taps)) + 32768 >> 16

    blurred = [blur(image) for image in luma]
    steps = [0.0] + [float(np.abs(a - b).mean()) / 256 for a, b in itertools.pairwise(blurred)]
    return float(np.mean([min(pair) for pair in zip(steps, [*steps[1:], steps[-1]])]))


def test_motion2_score_matches_libvmaf(some_video: Video) -> None:
    still = texture()
    other = texture(seed=1)
    luma = [np.roll(still, 3 * t * t, axis=1) for t in range(5)] + [other, other, np.roll(other, 5, axis=0)]

    score = measure_frames(luma).scores(0, len(luma) - 1, some_video)["motion2"]

    assert score == pytest.approx(vmaf_motion2(luma), abs=0.006)
    assert score > 2


def test_motion_score_is_in_pixels_per_half_second(some_video: Video) -> None:
    wide = texture(width=900)
    drift = [np.ascontiguousarray(wide[:, 4 * t : 4 * t + 640]) for t in range(9)]
    assert measure_frames(drift, fps=4).scores(0, 8, some_video)["motion"] == pytest.approx(8, rel=0.1)
    assert measure_frames(drift, fps=2).scores(0, 8, some_video)["motion"] == pytest.approx(4, rel=0.1)


def test_short_clip_between_two_sampled_frames_passes_screening(some_video: Video) -> None:
    drift = [np.roll(texture(48, 64), t, axis=1) for t in range(12)]
    assert Screen().reason(measure_frames(drift, fps=30).scores(2, 10, some_video)) == ""


def test_clip_scores_do_not_depend_on_frames_outside_the_clip(some_video: Video) -> None:
    inside = [np.roll(texture(), 2 * t, axis=1) for t in range(6)]
    around = [texture(seed=5), *inside, texture(seed=6)]
    alone = measure_frames(inside, fps=2)
    among = measure_frames(around, fps=2)
    assert among.scores(1, 6, some_video) == pytest.approx(alone.scores(0, 5, some_video))


def test_blurred_images_have_less_blur_variance(some_video: Video) -> None:
    sharp, soft = (measure_frames([texture(sigma=s)]).scores(0, 0, some_video)["blur"] for s in (1, 4))
    assert soft < sharp / 10


@pytest.mark.parametrize(("rows", "columns", "share"), [(0, 0, 0), (45, 0, 0.25), (0, 80, 0.25), (45, 80, 0.4375)])
def test_letterbox_is_the_share_under_black_borders(rows: int, columns: int, share: float, some_video: Video) -> None:
    image = np.maximum(texture(), 30)
    image[:rows] = image[360 - rows :] = 16
    image[:, :columns] = image[:, 640 - columns :] = 16
    dark = np.full_like(image, 16)  # a fade to black must not count as bars
    assert measure_frames([image, image, dark]).scores(0, 2, some_video)["letterbox"] == pytest.approx(share)


def test_a_still_is_frozen_and_a_slow_drift_is_not(some_video: Video) -> None:
    still = [texture()] * 6
    slow = [cv2.warpAffine(texture(), np.float32([[1, 0, 0.05 * t], [0, 1, 0]]), (640, 360)) for t in range(6)]
    assert measure_frames(still).scores(0, 5, some_video)["frozen"] == 1
    assert measure_frames(slow).scores(0, 5, some_video)["frozen"] == 0


def test_cut_score_is_high_for_a_clip_that_contains_a_cut(some_video: Video) -> None:
    drift = [np.roll(texture(sigma=8), t, axis=1) for t in range(8)]
    assert measure_frames(drift).scores(0, 7, some_video)["cut"] < 1.5
    assert measure_frames([*drift[:4], *(255 - frame for frame in drift[4:])]).scores(0, 7, some_video)["cut"] > 5


def test_perceptual_hash_is_close_for_resized_or_noisy_copies_and_far_for_other_images() -> None:
    first = texture(sigma=30)
    second = texture(sigma=30, seed=1)
    small = cv2.resize(first, (320, 180), interpolation=cv2.INTER_AREA)
    noisy = np.clip(first + np.random.default_rng(1).normal(0, 8, first.shape), 0, 255).astype(np.uint8)

    def hamming_distance(a: np.ndarray, b: np.ndarray) -> int:
        return ((screen.phash(a) ^ screen.phash(b)) & (1 << 64) - 1).bit_count()

    assert hamming_distance(first, small) <= 4
    assert hamming_distance(first, noisy) <= 6
    assert hamming_distance(first, second) >= 16
    assert all(-(1 << 63) <= screen.phash(image) < 1 << 63 for image in (first, second))


def test_skip_reason_gives_the_score_its_value_and_the_threshold() -> None:
    thresholds = Screen(luminance=Range(min=20, max=140), contrast=None, frozen=None, motion=Range(max=50))
    assert thresholds.reason({"luminance": 100.0, "motion": 3.0}) == ""
    assert thresholds.reason({"luminance": 3.25, "motion": 60.0}) == "luminance 3.25 is below 20; motion 60 is above 50"
    assert thresholds.reason({"luminance": 141.0}) == "luminance 141 is above 140; motion is not known"


def test_every_screening_threshold_has_a_measured_score(some_video: Video) -> None:
    scores = measure_frames([np.roll(texture(), t, axis=1) for t in range(8)]).scores(0, 7, some_video)
    thresholds = {name for name, field in Screen.model_fields.items() if name != "sample_seconds"}
    del scores["freeze"]  # a clip with a freeze frame is still labeled; `curate` flags it
    assert thresholds == {*scores, "upscale", "aspect"}, "these two need the crop and the size of the clip"


def test_bitrate_is_bits_for_each_pixel(some_video: Video) -> None:
    size = Path(some_video.uri).stat().st_size
    score = measure_frames([texture()]).scores(0, 0, some_video)["bitrate"]
    assert 0.3 * size < score * 8 * 64 * 96 / 8 < size
