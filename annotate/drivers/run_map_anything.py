"""Runs MapAnything in its own environment: `python run_map_anything.py [HUB_ID_OR_FOLDER]`."""

# pyright: reportMissingImports=false
import sys

import feed_forward
import numpy as np
from protocol import serve

HALF_PIXEL = np.array(((0, 0, 0.5), (0, 0, 0.5), (0, 0, 0)), np.float32)
"""MapAnything's intrinsics put the center of the first pixel at 0, and ours put it at 0.5."""


def load():
    from mapanything.models import MapAnything

    device = feed_forward.choose_device()
    return MapAnything.from_pretrained(feed_forward.choose_weights("facebook/map-anything-apache")).to(device), device


def annotate(loaded, request):
    """Saves the metric depth, confidence, sky and cameras of a request's frames."""
    from mapanything.utils.image import preprocess_inputs

    model, device = loaded
    frames, calibration = feed_forward.read_frames(request, patch_px=14, long_side_px=518)
    inputs = [{"img": frame} for frame in frames]
    if calibration is not None:
        for view in inputs:
            view["intrinsics"] = calibration - HALF_PIXEL
    _, height, width, _ = frames.shape
    inputs = preprocess_inputs(inputs, resize_mode="fixed_size", size=(width, height))

    # By default, the head's batches fill all free memory of a GPU that other networks share.
    options = feed_forward.keep_supported(model.infer, minibatch_size=1)
    views = model.infer(
        inputs, use_amp=device == "cuda", amp_dtype="bf16", apply_mask=True, mask_edges=False, **options
    )

    def stack(name: str) -> np.ndarray:
        return np.stack([feed_forward.to_array(view[name]) for view in views])

    sky = stack("non_ambiguous_mask") == 0
    feed_forward.save_labels(
        request,
        z=stack("depth_z")[..., 0],
        z_sigma=feed_forward.estimate_sigma(stack("conf") - 1, sky),
        sky=sky,
        metric=True,
        world_from_cam=stack("camera_poses"),
        intrinsics=feed_forward.unpack_intrinsics(stack("intrinsics") + HALF_PIXEL),
    )


if __name__ == "__main__":
    sys.exit(serve(load, annotate))
