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
    """Two sequences of (smaller, noisy prediction with another scale; ground truth with holes and far pixels)."""
    random = np.random.default_rng(0)
    found = []
    for frames in (4, 6):
        truth = np.stack([cv2.GaussianBlur(random.uniform(1, 90, (42, 56)), (0, 0), 3) for _ in range(frames)])
        truth = (truth - truth.min()) / (truth.max() - truth.min()) * 85 + 1
        small = np.stack([cv2.resize(z, (28, 21), interpolation=cv2.INTER_AREA) for z in truth])
        predicted = 0.3 * small * random.uniform(0.9, 1.1, small.shape) + 0.7
        truth[:, :3] = 0
        found.append((predicted.astype(np.float32), truth.astype(np.float32)))
    return found


def scored(name: str, videos: list[tuple[np.ndarray, np.ndarray]], *, disparity: bool = False) -> dict[str, float]:
    rule = PROTOCOLS[name].depth
    assert rule is not None
    found = []
    for predicted, truth in videos:
        score = DepthScore(rule)
        for p, g in zip(predicted, truth):
            score.add(p, g, disparity=disparity)
        found.append(score.numbers())
    return metrics.average(found, rule.weigh)


def test_depthcrafter(videos: list[tuple[np.ndarray, np.ndarray]]) -> None:
    """Least squares in disparity over the clip; errors frame by frame."""
    rows = []
    for predicted, truth in videos:
        ours = np.stack([cv2.resize(1 / p, truth.shape[:0:-1]) for p in predicted]).clip(1e-3)
        valid = (truth > 1e-3) & (truth < 70)
        (scale, shift), *_ = np.linalg.lstsq(
            np.stack((ours[valid], np.ones(valid.sum())), -1).astype(np.float64),
            1 / (truth[valid].astype(np.float64) + 1e-8),
        )
        depth = np.clip(1 / np.clip(scale * ours + shift, 1e-3, None), 1e-3, 70)
        rows.append(np.mean([np.mean(np.abs(d - g)[v] / g[v]) for d, g, v in zip(depth, truth, valid)]))
    disparity = [((1 / p).astype(np.float32), g) for p, g in videos]
    assert scored("depthcrafter", disparity, disparity=True)["abs_rel"] == pytest.approx(np.mean(rows), abs=1e-5)


def test_vggt_omega(videos: list[tuple[np.ndarray, np.ndarray]]) -> None:
    """Scale and shift of every frame from medians, on ground truth that is 518 pixels wide."""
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
    found = scored("vggt-omega", videos)
    assert (found["abs_rel"], found["delta_1"]) == pytest.approx(tuple(np.mean(rows, 0)), abs=1e-5)


@pytest.mark.parametrize("name", ["monst3r", "pi3"])
def test_monst3r_and_pi3(videos: list[tuple[np.ndarray, np.ndarray]], name: str) -> None:
    """Fits by autograd and by scipy; sequences weigh as many pixels as they have."""
    rows = []
    weights = []
    for predicted, truth in videos:
        ours = np.stack([cv2.resize(p, truth.shape[:0:-1], interpolation=cv2.INTER_CUBIC) for p in predicted])
        valid = (truth > 0) & (truth < 70)
        x, y = torch.tensor(ours[valid]), torch.tensor(truth[valid])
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


def test_holes_in_a_prediction_are_left_out_and_counted() -> None:
    truth = np.full((10, 10), 4, np.float32)
    predicted = truth.copy()
    known = np.ones((10, 10), bool)
    predicted[:5] = 0
    known[:5] = False
    score = DepthScore(DepthRule())
    score.add(predicted, truth, known)
    found = score.numbers()
    assert (found["abs_rel"], found["coverage"]) == (0, 0.5)


def test_a_mirrored_path_depends_on_the_direction_rule() -> None:
    path = torch.eye(4, dtype=torch.float64).repeat(5, 1, 1)
    path[:, 0, 3] = torch.arange(5)
    mirrored = path.clone()
    mirrored[:, 0, 3] *= -1
    assert metrics.pairwise_auc(mirrored, path, fold=True) == 1
    assert metrics.pairwise_auc(mirrored, path, fold=False) == 0


def test_masks_are_scored_frame_by_frame() -> None:
    """A square moved by half its side: J is 1/3; the boundary agrees where the squares overlap. The ends do not count."""
    truth = np.zeros((4, 60, 80), bool)
    truth[:, 20:40, 20:40] = True
    moved = np.roll(truth, 10, axis=2)
    moved[[0, -1]] = False
    found = score_masks(MaskRule(), list(moved), list(truth))
    assert found["J"] == pytest.approx(1 / 3)
    assert 0.3 < found["F"] < 0.8
    same = score_masks(MaskRule(), list(truth), list(truth))
    assert (same["J"], same["F"]) == (1, 1)
