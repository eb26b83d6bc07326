"""Draws a run's first training samples: the RGB and geometry videos, and each target above its loss weight."""

from collections.abc import Iterable, Iterator

import numpy as np
from torch import Tensor

from ....shared.clip import KEY_STRIDE
from ....shared.files.paths import AnyPath
from ....shared.labels import visualize
from ...config import LatentConfig
from ...data.sample import Batch
from ...encoding.geometry import geometry_video
from ...generate.sampling import pixels
from ...losses.supervised import viewing_rays
from . import sheet

FILE_NAME = "targets.png"


def write(samples: Iterable[Batch], config: LatentConfig, run_folder: AnyPath) -> None:
    """Saves targets.png, which shows the training targets and loss weights of each sample's middle frame.

    Each sample must be a batch of one.
    """
    rows = []
    for batch in samples:
        translation, rotation, field_of_view = batch.camera_weight[0, [0, 3, 7]].tolist()
        cameras = f"translation {translation:.2g}, rotation {rotation:.2g}, field of view {field_of_view:.2g}"
        title = f"clip {batch.ids[0]}: targets above their weights (white is 1). Weights of the camera: {cameras}"
        rows.append(sheet.row(title, list(_draw_targets(batch, config))))
    sheet.write(run_folder / FILE_NAME, rows)


def _draw_targets(batch: Batch, config: LatentConfig) -> Iterator[np.ndarray]:
    """Yields an image column for the video and for each of its dense labels, at one frame of one sample."""
    key = batch.key_depth.shape[1] // 2
    rgb = batch.rgb[:, key * KEY_STRIDE].numpy()
    depth = batch.key_depth[:, key].numpy()
    geometry = geometry_video(batch, config)[0][0, key * KEY_STRIDE]

    # Scene flow has separate weights along and across the viewing ray.
    scene_flow = batch.scene_flow[0, key]
    rays = viewing_rays(batch)[0, key]
    along_ray = (scene_flow * rays).sum(-1, keepdim=True) * rays
    fastest = scene_flow.abs().max().clamp_min(1e-6)

    yield _draw("video", rgb[0], (~batch.overlay[0, key]).float())
    yield _draw("geometry video", pixels(geometry), batch.geometry_weight[0, key])
    yield _draw("depth", visualize.depth(depth, depth > 0)[0], batch.depth_weight[0, key])
    yield _draw("points", visualize.points(batch.points[:, key].numpy(), depth > 0)[0], batch.points_weight[0, key])
    yield _draw("sky", visualize.marked(rgb, batch.sky[:, key].numpy())[0], batch.sky_weight[0, key])
    yield _draw("dynamic", visualize.marked(rgb, batch.dynamic[:, key].numpy())[0], batch.dynamic_weight[0, key])
    yield _draw("scene flow across the ray", pixels((scene_flow - along_ray) / fastest), batch.across_weight[0, key])
    yield _draw("scene flow along the ray", pixels(along_ray / fastest), batch.along_weight[0, key])


def _draw(name: str, image: np.ndarray, weight: Tensor) -> np.ndarray:
    """Draws the color image of a training target, such as depth, above its per-pixel loss weights."""
    return sheet.column(name, image, pixels(2 * weight[..., None].expand(-1, -1, 3) - 1))
