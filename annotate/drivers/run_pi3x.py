"""Runs Pi3X in its own environment: `python run_pi3x.py [HUB_ID_OR_FOLDER]`."""

# pyright: reportMissingImports=false
import contextlib
import functools
import sys

import feed_forward
import numpy as np
from protocol import serve

MAX_LOGIT = 30
"""Logits are clipped here, so that their exponential is neither 0 nor infinite."""


def load():
    import torch.nn.attention
    from pi3.models.pi3x import Pi3X

    device = feed_forward.choose_device()
    if device == "cpu":
        # Pi3X would choose the kernel that stores the whole attention matrix, which takes 250 GB for 49 frames.
        torch.nn.attention.sdpa_kernel = _allow_all_kernels
    model = Pi3X.from_pretrained(feed_forward.choose_weights("yyfz233/Pi3X")).eval().to(device)
    model.decode = functools.partial(_decode_without_poses, model, model.decode)
    return model, device


def _decode_without_poses(model, decode, *args, **kwargs):
    """Runs Pi3X's decoder without its branch for given poses, whose mask takes 27 GB for 121 frames even if unused.

    The encoder needs the same switch to be on, because it would otherwise ignore a calibration.
    """
    was_multimodal = model.use_multimodal
    model.use_multimodal = False
    try:
        return decode(*args, **kwargs)
    finally:
        model.use_multimodal = was_multimodal


@contextlib.contextmanager
def _allow_all_kernels(*args, **kwargs):
    """Replaces torch's `sdpa_kernel`. It needs the same decorator, because torch reads its `__wrapped__`."""
    yield


def annotate(loaded, request):
    """Saves the metric depth, confidence and cameras of a request's frames."""
    import torch

    model, device = loaded
    frames, calibration = feed_forward.read_frames(request, patch_px=14, num_pixels=255_000)
    count, height, width, _ = frames.shape
    condition = None if calibration is None else torch.from_numpy(calibration).to(device).repeat(1, count, 1, 1)

    with torch.no_grad(), feed_forward.mixed_precision(device):
        prediction = model(feed_forward.to_tensor(frames, device)[None], intrinsics=condition)

    points = feed_forward.to_array(prediction["local_points"])
    odds = np.exp(feed_forward.to_array(prediction["conf"])[..., 0].clip(-MAX_LOGIT, MAX_LOGIT))
    center = np.array((width / 2, height / 2)) if calibration is None else calibration[:2, 2]
    probabilities = odds / (1 + odds)
    feed_forward.save_labels(
        request,
        z=points[..., 2],
        z_sigma=feed_forward.estimate_sigma(odds),
        metric=True,
        world_from_cam=feed_forward.to_array(prediction["camera_poses"]),
        intrinsics=[_fit_intrinsics(points[t], probabilities[t], center) for t in range(count)],
    )


def _fit_intrinsics(points: np.ndarray, weights: np.ndarray, center: np.ndarray) -> np.ndarray:
    """Returns fx, fy, cx and cy of a frame's pointmap, by weighted least squares for the principal point `center`."""
    valid = np.isfinite(points).all(-1) & (points[..., 2] > 0)
    offsets_px = np.argwhere(valid)[:, ::-1] + 0.5 - center
    slopes = points[valid, :2] / points[valid, 2:]
    focal_px = (weights[valid] @ offsets_px**2) / (weights[valid] @ (offsets_px * slopes))
    return np.concatenate((focal_px, center))


if __name__ == "__main__":
    sys.exit(serve(load, annotate))
