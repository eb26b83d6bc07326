"""Interpolates an upscaled clip's masks and scene flow between latent frames that are too far apart to warp by flow.

Each object is moved as a whole. Its mask in the next latent frame gives its destination, and the flow its path.
"""

from dataclasses import dataclass

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float, Float32
from torch import Tensor
from torch.nn import functional as F

from ...shared import camera
from ...shared.clip import KEY_STRIDE, AnnotatedClip, Clip
from ...shared.geometry import warp
from ..generate import outputs
from ..generate.outputs import MIN_DEPTH, LatentLabels

MIN_SHARE = 0.002
"""A connected component of a mask is an object only if it covers this fraction of the image."""
INNER_SCALE, OUTER_SCALE = 0.7, 1.4
"""Two radii around an object, as multiples of its size.

Flow is read within the inner one, away from blurred edges. The object's mask is sought within the outer one.
"""
MIN_SPREAD = 0.3
"""The standard deviation of unit directions above which a connected component holds two objects.

Two halves that move at a right angle give 0.7.
"""
NUM_SHIFTS = 3
BLUR_PX = 3.0
"""The sigma with which two masks are blurred before blending, so that the boundary moves from one to the other."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Scene:
    """The pointmaps and cameras of a generated clip, which lift an object's 2-D trajectory into the world."""

    points: Float32[Tensor, "K H W 3"]
    """The pointmap of the latent frames."""
    world_from_cam: Float32[Tensor, "T 4 4"]
    intrinsics: Float32[Tensor, "T 4"]


def annotate(
    clip: Clip, keys: LatentLabels, geometry: Float[Tensor, "T H W 3"], min_flow_diagonals: float, *, follow_flow: bool
) -> AnnotatedClip:
    """Adds depth, cameras, flow and motion labels to a generated clip whose frame rate was increased.

    Args:
        keys: The predicted labels, one set per VAE latent frame. Masks and scene flow are interpolated between them.
        geometry: The depth and flow video that the VAE decoded, at the size of the clip.
        follow_flow: Whether interpolated objects follow the optical flow, instead of a straight line.
    """
    clip = outputs.with_scene(clip, keys, geometry, min_flow_diagonals)
    assert clip.depth is not None and clip.cameras is not None and clip.flow is not None  # noqa: PT018
    z, poses, intrinsics = map(torch.from_numpy, (clip.depth.z, clip.cameras.world_from_cam, clip.cameras.intrinsics))

    scene = Scene(points=keys.points.float(), world_from_cam=poses.float(), intrinsics=intrinsics.float())
    flows = keys.scene_flow.float(), keys.key_flow().float(), torch.from_numpy(clip.flow.forward)
    dynamic, velocity = interpolate_motion(keys.dynamic, *flows, scene if follow_flow else None)

    # Convert from motion per predicted interval to motion per `KEY_STRIDE` frames of the upscaled clip.
    scene_flow = velocity[::KEY_STRIDE].double() * KEY_STRIDE * (len(keys.depth) - 1) / (len(z) - 1)
    cameras = poses[::KEY_STRIDE], intrinsics[::KEY_STRIDE]
    key_flow = outputs.flow_to_next(camera.pointmap(z[::KEY_STRIDE].double(), *cameras) + scene_flow, *cameras)
    return outputs.with_motion(clip, dynamic, scene_flow, key_flow)


def find_components(dynamic: Bool[Tensor, "H W"]) -> list[Bool[Tensor, "H W"]]:
    """Splits a mask into its connected components, bridging gaps of two pixels and dropping specks."""
    wide = cv2.dilate(dynamic.numpy().astype(np.uint8), np.ones((3, 3), np.uint8))
    count, labels = cv2.connectedComponents(wide)
    parts = (dynamic & torch.from_numpy(labels == number) for number in range(1, count))
    return [part for part in parts if part.sum() > MIN_SHARE * part.numel()]


def split_into_objects(dynamic: Bool[Tensor, "H W"], scene_flow: Float32[Tensor, "H W 3"]) -> list[Bool[Tensor, "H W"]]:
    """Splits a motion mask into one mask per object.

    Each connected component is an object. It is split further if its scene flow points in different directions, as when
    two objects touch. Specks are dropped.
    """
    object_masks = []
    directions = F.normalize(scene_flow, dim=-1)
    for mask in find_components(dynamic):
        centered = directions - directions[mask].mean(0)
        along_main_axis = centered @ torch.linalg.eigh(centered[mask].T @ centered[mask]).eigenvectors[:, -1]
        has_two_objects = along_main_axis[mask].std() > MIN_SPREAD
        if has_two_objects:
            object_masks += [
                *find_components(mask & (along_main_axis > 0)),
                *find_components(mask & (along_main_axis <= 0)),
            ]
        else:
            object_masks.append(mask)
    return object_masks


def interpolate_motion(
    dynamic: Bool[Tensor, "K H W"],
    scene_flow: Float32[Tensor, "K H W 3"],
    key_flow: Float32[Tensor, "Q H W 2"],
    flow: Float32[Tensor, "P H W 2"],
    scene: Scene | None = None,
) -> tuple[Bool[Tensor, "T H W"], Float32[Tensor, "T H W 3"]]:
    """Interpolates motion masks and scene flow from the K latent frames to all T frames, one object at a time.

    Args:
        key_flow: The optical flow between consecutive latent frames.
        flow: The optical flow between consecutive video frames.
        scene: If given, an object's velocity follows its path in the image. Otherwise it is constant between two
            latent frames.

    Returns:
        The motion mask of every frame, and the 3-D velocity as a displacement per interval between latent frames.
    """
    stride = len(flow) // len(key_flow)
    grid = camera.pixel_centers(*dynamic.shape[1:], like=flow)
    masks = torch.zeros(len(flow) + 1, *grid.shape[:2], dtype=torch.bool)
    velocity = torch.zeros(len(flow) + 1, *grid.shape[:2], 3)
    masks[::stride] = dynamic
    velocity[::stride] = scene_flow

    progress = (torch.arange(1, stride) / stride)[:, None, None, None]
    for k in range(len(key_flow)):
        inside = slice(k * stride + 1, (k + 1) * stride)
        for mask in split_into_objects(dynamic[k], scene_flow[k]):
            path = _track_object(
                grid[mask], key_flow[k][mask].median(0).values, dynamic[k + 1], flow[k * stride : (k + 1) * stride]
            )

            # Move the object's masks of both latent frames along the path, and cross-fade them.
            source_uv = grid - path[:-1, None, None]
            arrived = warp.sample(_blur_mask(mask), grid - path[-1], border="zero")[..., 0] > 0.02
            earlier = warp.sample(_blur_mask(mask), source_uv)
            later = warp.sample(_blur_mask(dynamic[k + 1] & arrived), source_uv + path[-1])
            moved = torch.lerp(earlier, later, progress)[..., 0] > 0.5
            masks[inside] |= moved

            steps = scene_flow[k][mask].median(0).values.expand(stride, 3)
            if scene is not None:
                steps = _lift_path_to_velocities(scene, k, mask, steps[0], path)
                velocity[k * stride][mask] = steps[0]
            velocity[inside] = torch.where(moved[..., None], steps[1:, None, None], velocity[inside])
    return masks, velocity


def _lift_path_to_velocities(
    scene: Scene, k: int, mask: Bool[Tensor, "H W"], step: Float32[Tensor, " 3"], path: Float32[Tensor, "S 2"]
) -> Float32[Tensor, "S 3"]:
    """Converts an object's 2-D path between latent frames k and k + 1 into its 3-D velocity in each video frame.

    `step` is the object's scene flow over the whole interval. Its depth is taken from that straight line, and its image
    position from the pixel displacements in `path`. Velocities are averaged over `KEY_STRIDE` frames.
    """
    frames = slice(k * len(path), (k + 1) * len(path) + 1)
    world_from_cam = scene.world_from_cam[frames]
    intrinsics = scene.intrinsics[frames]

    progress = torch.linspace(0, 1, len(path) + 1)[:, None]
    straight = camera.transform(camera.invert(world_from_cam), scene.points[k][mask].median(0).values + progress * step)
    uv = camera.project(straight, intrinsics, near=MIN_DEPTH)

    deviation = uv[0] + F.pad(path, (0, 0, 1, 0)) - uv
    deviation -= progress * deviation[-1]  # the decoder knows better than flow where the object arrives
    positions = camera.transform(world_from_cam, camera.unproject(uv + deviation, straight[:, 2], intrinsics))
    return (positions[::KEY_STRIDE].diff(dim=0) * len(path) / KEY_STRIDE).repeat_interleave(KEY_STRIDE, dim=0)


def _track_object(
    pixels: Float32[Tensor, "N 2"],
    end: Float32[Tensor, " 2"],
    next_mask: Bool[Tensor, "H W"],
    flow: Float32[Tensor, "S H W 2"],
) -> Float32[Tensor, "S 2"]:
    """Tracks an object from one latent frame to the next, and returns its pixel displacement after each video frame.

    `pixels` are the object's coordinates at the start. `end` estimates its final displacement, and is refined by mean
    shift on `next_mask`. The path accumulates the optical flow, and is corrected linearly to arrive there.
    """
    center = pixels.mean(0)
    progress = torch.arange(len(flow) + 1)[:, None] / len(flow)
    offsets = pixels - center
    for _ in range(NUM_SHIFTS):
        end = end + mean_shift(next_mask, center + end, offsets)

    path = warp.sample(flow, center + (progress[:-1] * end)[:, None] + INNER_SCALE * offsets).mean(1).cumsum(0)
    return path + progress[1:] * (end - path[-1])


def mean_shift(
    mask: Bool[Tensor, "H W"], center: Float32[Tensor, " 2"], offsets: Float32[Tensor, "N 2"]
) -> Float32[Tensor, " 2"]:
    """Returns one mean-shift step, which moves an object's `center` toward the centroid of the mask around it.

    `offsets` are the object's pixels relative to its center. The step is 0 if the mask is empty there.
    """
    on_mask = warp.sample(mask[..., None].float(), center + OUTER_SCALE * offsets)
    return (OUTER_SCALE * offsets * on_mask).sum(0) / on_mask.sum().clamp_min(1)


def _blur_mask(mask: Bool[Tensor, "H W"]) -> Float32[Tensor, "H W 1"]:
    return torch.from_numpy(cv2.GaussianBlur(mask.float().numpy(), (0, 0), BLUR_PX))[..., None]
