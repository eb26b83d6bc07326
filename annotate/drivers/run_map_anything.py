"""Runs MapAnything in its own environment: `python run_map_anything.py [HUB_ID]`."""

# pyright: reportMissingImports=false
import pathlib
import sys

import numpy as np
from protocol import serve


def load():
    import torch
    from mapanything.models import MapAnything

    name = sys.argv[1] if len(sys.argv) > 1 else "facebook/map-anything-apache"
    return MapAnything.from_pretrained(name).to("cuda" if torch.cuda.is_available() else "cpu")


def annotate(model, request):
    """Runs MapAnything on a request's frames, and saves their metric depth and cameras to `labels.npz`."""
    from PIL import Image

    images = sorted(map(str, pathlib.Path(request["image_dir"]).glob("*.png")))
    inputs = _load_inputs(images, request.get("intrinsics"))
    views = model.infer(inputs, use_amp=True, amp_dtype="bf16", apply_mask=True, mask_edges=False)

    def stacked(name):
        return np.stack([view[name][0].float().cpu().numpy() for view in views])

    k = stacked("intrinsics")
    z = stacked("depth_z")[..., 0]
    with Image.open(images[0]) as image:
        crop = _crop(np.array(image.size), np.array(z.shape[:0:-1]))
    np.savez(
        pathlib.Path(request["out"]) / "labels.npz",
        z=z,
        crop=crop,
        metric=True,
        world_from_cam=stacked("camera_poses"),
        # MapAnything counts pixel coordinates from the center of the first pixel
        intrinsics=np.stack((k[:, 0, 0], k[:, 1, 1], k[:, 0, 2] + 0.5, k[:, 1, 2] + 0.5), axis=1),
    )


def _load_inputs(images, intrinsics):
    """Loads the frames as MapAnything's views, together with the user's calibration if there is one."""
    from mapanything.utils import image as loading
    from PIL import Image

    if intrinsics is None:
        return loading.load_images(images)
    fx, fy, cx, cy = intrinsics
    k = np.array(((fx, 0, cx - 0.5), (0, fy, cy - 0.5), (0, 0, 1)), np.float32)
    return loading.preprocess_inputs([{"img": np.array(Image.open(path)), "intrinsics": k.copy()} for path in images])


def _crop(frame_size, map_size):
    """Returns the region of a frame that MapAnything sees, as (left, top, right, bottom) in the frame's pixels.

    Its `load_images` resizes the frame to cover `map_size`, and crops the center. Sizes are (width, height).
    """
    resized = np.floor(frame_size * (max(map_size / frame_size) + 1e-8))
    corner = (resized - map_size) // 2
    return np.concatenate((corner, corner + map_size)) * np.tile(frame_size / resized, 2)


if __name__ == "__main__":
    sys.exit(serve(load, annotate))
