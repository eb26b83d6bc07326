"""Runs Depth Anything 3 in its own environment: `python run_depth_anything_3.py [HUB_ID_OR_FOLDER]`."""

# pyright: reportMissingImports=false
import sys

import feed_forward
import numpy as np
from protocol import serve

MIN_SKY_PIXELS = 14 * 14
"""Pixels that cover less than one of the model's patches may have the same depth by chance."""


def load():
    import torch
    from depth_anything_3.api import DepthAnything3

    device = feed_forward.choose_device()
    model = DepthAnything3.from_pretrained(feed_forward.choose_weights("depth-anything/DA3-BASE")).to(device)
    if device == "cpu":  # the package always turns on float16, which is several times slower there
        model.model.forward = torch.autocast("cpu", enabled=False)(model.model.forward)
    return model


def annotate(model, request):
    """Saves the depth of a request's frames, and the confidence, sky and cameras if this model predicts them."""
    import torch

    torch.manual_seed(0)  # the package fits its scale to random samples

    # The authors advise the middle frame as the reference of a video. Their option `use_ray_pose` stays off, because
    # its fit shifts an off-center principal point the wrong way, which refinement does not correct.
    options = feed_forward.keep_supported(model.inference, ref_view_strategy="middle")
    prediction = model.inference(feed_forward.list_frames(request), **options)

    # `is_metric` is 1 for the nested models. Others give 0, or an empty dictionary.
    is_nested = bool(getattr(prediction, "is_metric", False))
    sky = getattr(prediction, "sky", None)
    if sky is None and is_nested:
        sky = _recover_sky(prediction.depth, prediction.conf)
    elif sky is not None and sky.any():
        # The mask begins at a sky score of 0.5, but the package overwrites the depth with one value from 0.3 on.
        sky = sky | (prediction.depth == prediction.depth[sky].max())

    labels = {"z": prediction.depth, "metric": is_nested}
    if prediction.conf is not None:
        labels["z_sigma"] = feed_forward.estimate_sigma(prediction.conf - 1, sky)
    if prediction.extrinsics is not None:  # models for single images have none
        labels["world_from_cam"] = feed_forward.invert_poses(prediction.extrinsics)
        labels["intrinsics"] = feed_forward.unpack_intrinsics(prediction.intrinsics)
    feed_forward.save_labels(request, sky=sky, **labels)


def _recover_sky(z: np.ndarray, confidence: np.ndarray) -> np.ndarray:
    """Finds the sky of a nested model, which gives all of it one common depth and a confidence of exactly 1.

    The confidence alone would not tell, because that of a very doubtful surface is rounded to 1 too.
    """
    may_be_sky = confidence == 1
    depths, counts = np.unique(z[may_be_sky], return_counts=True)
    if counts.max(initial=0) < MIN_SKY_PIXELS:
        return np.zeros_like(may_be_sky)
    return may_be_sky & (z == depths[counts.argmax()])


if __name__ == "__main__":
    sys.exit(serve(load, annotate))
