"""Scores how well a model follows requested camera paths, on held-out rooms whose captions do not name the camera.

The generated cameras are found from the frames, because the DPT's could merely copy the request.
"""

# pyright: reportOptionalMemberAccess=false
# true and generated rooms have all labels

import cv2
import numpy as np
import torch
from jaxtyping import Float32, Float64, UInt8
from scipy import ndimage

from ....annotate.datasets.synthetic import rooms
from ....shared import camera
from ....shared.clip import AnnotatedClip
from ....shared.geometry import metrics, poses
from ....shared.geometry.flow import read
from ....train.config import Size
from ....train.inputs.camera import paths
from ...generate.generator import ClipGenerator
from ...train.rooms import HELD_OUT

BLURS_PX = (2.0, 2.0, 1.0, 1.0, 1.0)
"""The blur of the frames in each Gauss-Newton step. The first steps reach further."""
OUTLIER_LEVELS = 6.0
"""The color difference at which a pixel has a quarter of its weight, so that passing objects count little."""
MARGIN_PX = 3
"""The distance from an object within which the blur mixes it into the static scene."""


def evaluate(generate: ClipGenerator, size: Size, count: int) -> dict[str, float]:
    """Measures how well a model follows a requested camera path, averaged over `count` held-out synthetic rooms.

    As a control, each room is also generated with another room's path, which should lower the PSNR. The rotation errors
    are those of the last frame.
    """
    scores = []
    other_request = _make_camera_condition(rooms.clip(HELD_OUT[count], **size.model_dump(), path=0))
    for number in HELD_OUT[:count]:
        true = rooms.clip(number, **size.model_dump(), path=0)
        request = _make_camera_condition(true)
        generated = generate(true.rgb[0], true.caption, request)
        control = generate(true.rgb[0], true.caption, other_request)
        true_last_pose = true.cameras.world_from_cam[-1]
        scores.append(
            {
                "path_psnr": metrics.psnr(generated.rgb[1:], true.rgb[1:]),
                "other_path_psnr": metrics.psnr(control.rgb[1:], true.rgb[1:]),
                "path_rotation_deg": _angle(np.eye(4), true_last_pose),
                "path_error_deg": _angle(locate_last_camera(generated.rgb, true), true_last_pose),
                "path_decoder_error_deg": _angle(generated.cameras.world_from_cam[-1], true_last_pose),
            }
        )
        other_request = request
    return {name: float(np.mean([score[name] for score in scores])) for name in scores[0]}


def _make_camera_condition(true: AnnotatedClip) -> dict[str, np.ndarray]:
    return {"camera": paths.fit(paths.CameraPath.from_clip(true), *true.shape)}


def _angle(pose: Float64[np.ndarray, "4 4"], other_pose: Float64[np.ndarray, "4 4"]) -> float:
    return float(metrics.angle_deg(torch.tensor(pose[:3, :3].T @ other_pose[:3, :3])))


def locate_last_camera(video: UInt8[np.ndarray, "T H W 3"], true: AnnotatedClip) -> Float64[np.ndarray, "4 4"]:
    """Estimates the `world_from_cam` of a video's last frame by direct photometric alignment.

    The first frame's static 3-D points, known from the ground-truth clip `true`, are aligned with each frame in turn.
    """
    sparse = np.s_[1::3, 1::3]
    is_static = ndimage.maximum_filter(true.motion.dynamic[0], 2 * MARGIN_PX + 1)[sparse] == 0
    p_world = true.cut(0, 0).pointmap()[0][sparse][is_static].astype(np.float64)
    colors = {blur: _blur(video[0], blur)[sparse][is_static] for blur in set(BLURS_PX)}

    cam_from_world = np.eye(4)
    previous_pose = cam_from_world
    for frame in video[1:]:
        # The initial guess assumes constant velocity.
        velocity = cam_from_world @ camera.invert(previous_pose)
        previous_pose = cam_from_world
        cam_from_world = velocity @ cam_from_world
        for blur in BLURS_PX:
            p_cam = camera.transform(cam_from_world, p_world)
            step = _alignment_step(_blur(frame, blur), p_cam, colors[blur], true.cameras.intrinsics[0])
            cam_from_world = step @ cam_from_world
    return camera.invert(cam_from_world)


def _blur(frame: UInt8[np.ndarray, "H W 3"], sigma_px: float) -> Float32[np.ndarray, "H W 3"]:
    return np.asarray(cv2.GaussianBlur(frame.astype(np.float32), (0, 0), sigma_px))


def _alignment_step(
    frame: Float32[np.ndarray, "H W 3"],
    p_cam: Float64[np.ndarray, "N 3"],
    colors: Float32[np.ndarray, "N 3"],
    intrinsics: Float64[np.ndarray, " 4"],
) -> Float64[np.ndarray, "4 4"]:
    """Computes one robust Gauss-Newton step of direct photometric alignment, as a rigid transform of the points.

    The step reduces the difference between the points' `colors` and the frame's colors at their projections.
    """
    uv = camera.project(p_cam, intrinsics, near=0.1)
    u, v = uv.T
    is_inside = camera.margin(u, v, frame.shape) > 2
    gradient_y, gradient_x = np.gradient(frame, axis=(0, 1))
    sampled_colors, *gradients = (read(image, u[None], v[None])[0] for image in (frame, gradient_x, gradient_y))

    # Differentiate the colors with respect to three rotations and three translations.
    axes = np.eye(3)[:, None]
    motions = np.concatenate((np.cross(axes, p_cam), np.broadcast_to(axes, (3, *p_cam.shape))))
    flows = camera.projected_motion(p_cam, motions, intrinsics, near=0.1)
    jacobian = np.stack(gradients, axis=-1) @ flows.transpose(1, 2, 0)

    errors = sampled_colors - colors
    weights = is_inside / (1 + np.square(errors).mean(-1) / OUTLIER_LEVELS**2) ** 2
    weighted = (jacobian * weights[:, None, None]).reshape(-1, 6)
    step = np.linalg.lstsq(weighted.T @ jacobian.reshape(-1, 6), -weighted.T @ errors.ravel())[0]
    return poses.pose(np.asarray(cv2.Rodrigues(step[:3])[0]), step[3:])
