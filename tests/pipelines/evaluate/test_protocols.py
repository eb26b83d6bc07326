"""Published protocols against independent arithmetic of the same published rules, on random depth."""

import cv2
import numpy as np
import pytest
import torch
from scipy import optimize

from worldreel.pipelines.evaluate.labels.protocols import (
    PROTOCOLS,
    DepthRule,
    DepthScore,
    MaskRule,
    score_masks,
)
from worldreel.shared.geometry import metrics


@pytest.fixture(scope="module")
def videos() -> list[tuple[np.ndarray, np.ndarray]]:
    """Makes two (prediction, ground truth) depth videos.

    The prediction is smaller, noisy and differently scaled. The ground truth has holes and very distant pixels.
    """
    random = np.random.default_rng(0)
    pairs = []
    for frames in (4, 6):
        truth = np.stack([cv2.GaussianBlur(random.uniform(1, 90, (42, 56)), (0, 0), 3) for _ in range(frames)])
        truth = (truth - truth.min()) / (truth.max() - truth.min()) * 85 + 1
        small = np.stack([cv2.resize(z, (28, 21), interpolation=cv2.INTER_AREA) for z in truth])
        predicted = 0.3 * small * random.uniform(0.9, 1.1, small.shape) + 0.7
        truth[:, :3] = 0
        pairs.append((predicted.astype(np.float32), truth.astype(np.float32)))
    return pairs


def scored(name: str, videos: list[tuple[np.ndarray, np.ndarray]], *, disparity: bool = False) -> dict[str, float]:
    """Returns the mean depth metrics of the videos under the protocol `name`."""
    rule = PROTOCOLS[name].depth
    assert rule is not None
    scores = []
    for predicted, truth in videos:
        score = DepthScore(rule)
        for p, g in zip(predicted, truth):
            score.add(p, g, disparity=disparity)
        scores.append(score.compute_metrics())
    return metrics.average(scores, rule.weigh)


def test_depthcrafter_protocol_matches_an_independent_implementation(
    videos: list[tuple[np.ndarray, np.ndarray]],
) -> None:
    """It fits scale and shift in disparity over the whole clip, and averages the errors frame by frame."""
    rows = []
    for predicted, truth in videos:
        resized = np.stack([cv2.resize(1 / p, truth.shape[:0:-1]) for p in predicted]).clip(1e-3)
        valid = (truth > 1e-3) & (truth < 70)
        (scale, shift), *_ = np.linalg.lstsq(
            np.stack((resized[valid], np.ones(valid.sum())), -1).astype(np.float64),
            1 / (truth[valid].astype(np.float64) + 1e-8),
        )
        depth = np.clip(1 / np.clip(scale * resized + shift, 1e-3, None), 1e-3, 70)
        rows.append(np.mean([np.mean(np.abs(d - g)[v] / g[v]) for d, g, v in zip(depth, truth, valid)]))

    disparity = [((1 / p).astype(np.float32), g) for p, g in videos]
    assert scored("depthcrafter", disparity, disparity=True)["abs_rel"] == pytest.approx(np.mean(rows), abs=1e-5)


def test_vggt_omega_protocol_matches_an_independent_implementation(videos: list[tuple[np.ndarray, np.ndarray]]) -> None:
    """It fits each frame's scale and shift by medians, on ground truth that is resized to a width of 518."""
    rows = []
    for predicted, truth in videos:
        frames = []
        for p, g in zip(predicted, truth):
            g = cv2.resize(g, (518, round(42 * 518 / 56 / 14) * 14), interpolation=cv2.INTER_NEAREST)
            p = torch.nn.functional.interpolate(torch.tensor(p)[None, None], g.shape, mode="bilinear", antialias=True)
            valid = (g > 0.1) & (g < 100)
            x, y = p[0, 0].numpy().clip(0.1, 100)[valid].astype(float), g[valid].astype(float)
            scale = np.median((y - np.median(y) + 1e-8) / (x - np.median(x) + 1e-8))
            fitted = np.clip(scale * x + np.median(y - scale * x), 1e-6, None)
            frames.append((np.mean(np.abs(fitted - y) / y), np.mean(np.maximum(fitted / y, y / fitted) < 1.25)))
        rows.append(np.mean(frames, 0))

    scores = scored("vggt-omega", videos)
    assert (scores["abs_rel"], scores["delta_1"]) == pytest.approx(tuple(np.mean(rows, 0)), abs=1e-5)


@pytest.mark.parametrize("name", ["monst3r", "pi3"])
def test_monst3r_and_pi3_protocols_match_an_independent_implementation(
    videos: list[tuple[np.ndarray, np.ndarray]], name: str
) -> None:
    """The reference aligns depth with autograd or SciPy, and weights each sequence by its number of valid pixels."""
    rows = []
    weights = []
    for predicted, truth in videos:
        resized = np.stack([cv2.resize(p, truth.shape[:0:-1], interpolation=cv2.INTER_CUBIC) for p in predicted])
        valid = (truth > 0) & (truth < 70)
        x, y = torch.tensor(resized[valid]), torch.tensor(truth[valid])
        if name == "pi3":  # ten steps come close to the least absolute error
            best = optimize.minimize_scalar(
                lambda s, x=x, y=y: float((s * x - y).abs().sum()), bounds=(0.1, 10), method="bounded"
            )
            scale = best.x
            shift = 0.0
        else:
            s = (y.median() / x.median()).requires_grad_()
            t = torch.zeros((), requires_grad=True)
            adam = torch.optim.Adam([s, t], lr=1e-4)
            before = None
            for _ in range(1000):
                adam.zero_grad()
                loss = (s * x + t - y).abs().sum()
                loss.backward()
                adam.step()
                if before is not None and abs(before - loss.item()) < 1e-6:
                    break
                before = loss.item()
            scale = s.item()
            shift = t.item()
        fitted = (scale * x + shift).clamp(max=70)
        rows.append(float(((fitted - y).abs() / y).mean()))
        weights.append(len(y))

    expected = np.average(rows, weights=weights)
    assert scored(name, videos)["abs_rel"] == pytest.approx(expected, abs=1e-5 if name == "monst3r" else 2e-3)


def test_holes_in_predicted_depth_lower_the_coverage_but_add_no_error() -> None:
    truth = np.full((10, 10), 4, np.float32)
    predicted = truth.copy()
    is_valid = np.ones((10, 10), bool)
    predicted[:5] = 0
    is_valid[:5] = False

    score = DepthScore(DepthRule())
    score.add(predicted, truth, is_valid)
    scores = score.compute_metrics()

    assert (scores["abs_rel"], scores["coverage"]) == (0, 0.5)


def test_pose_auc_accepts_a_mirrored_path_only_if_it_ignores_the_sign_of_translation() -> None:
    path = torch.eye(4, dtype=torch.float64).repeat(5, 1, 1)
    path[:, 0, 3] = torch.arange(5)
    mirrored = path.clone()
    mirrored[:, 0, 3] *= -1
    assert metrics.pairwise_auc(mirrored, path, fold=True) == 1
    assert metrics.pairwise_auc(mirrored, path, fold=False) == 0


def test_davis_j_and_f_score_a_shifted_square_and_skip_the_first_and_last_frame() -> None:
    """A square that is shifted by half its side has an IoU of 1/3, and a boundary that partly matches."""
    truth = np.zeros((4, 60, 80), bool)
    truth[:, 20:40, 20:40] = True
    moved = np.roll(truth, 10, axis=2)
    moved[[0, -1]] = False

    scores = score_masks(MaskRule(), list(moved), list(truth))
    assert scores["J"] == pytest.approx(1 / 3)
    assert 0.3 < scores["F"] < 0.8

    same = score_masks(MaskRule(), list(truth), list(truth))
    assert (same["J"], same["F"]) == (1, 1)
