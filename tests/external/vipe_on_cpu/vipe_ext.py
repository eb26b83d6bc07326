"""The operations of ViPE's CUDA extension that its pipeline needs, in plain torch. The fused solver is not among them.

A pose is a translation and a unit quaternion (x, y, z, w). A twist is a translation and a rotation vector. The first
argument of each operation on them names the group, which is always SE(3) here.
"""

from types import SimpleNamespace

import torch

MIN_DEPTH = 0.25
"""Points that are nearer than this count as out of view."""
MIN_SHARE_IN_VIEW = 0.75
FAR_APART_PX = 1000.0
NEIGHBORS = (-3, -2, -1, 1, 2, 3)


def cross(a, b):
    return torch.linalg.cross(*torch.broadcast_tensors(a, b))


def rotate(quaternion, vector):
    axis, real = quaternion.split((3, 1), -1)
    turned = 2 * cross(axis, vector)
    return vector + real * turned + cross(axis, turned)


def conjugate(quaternion):
    return quaternion * quaternion.new_tensor((-1, -1, -1, 1))


def invert(_, pose):
    translation, quaternion = pose.split((3, 4), -1)
    inverse = conjugate(quaternion)
    return torch.cat((-rotate(inverse, translation), inverse), -1)


def multiply(_, left, right):
    left_axis, left_real = left[..., 3:].split((3, 1), -1)
    right_axis, right_real = right[..., 3:].split((3, 1), -1)
    axis = left_real * right_axis + right_real * left_axis + cross(left_axis, right_axis)
    real = left_real * right_real - (left_axis * right_axis).sum(-1, keepdim=True)
    quaternion = torch.nn.functional.normalize(torch.cat((axis, real), -1), dim=-1)
    return torch.cat((move_point(_, left, right[..., :3]), quaternion), -1)


def move_point(_, pose, point):
    return rotate(pose[..., 3:], point) + pose[..., :3]


def move_homogeneous_point(_, pose, point):
    direction, weight = point.split((3, 1), -1)
    moved = rotate(pose[..., 3:], direction) + weight * pose[..., :3]
    return torch.cat((moved, weight.expand_as(moved[..., :1])), -1)


def apply_transposed_adjoint(_, pose, twist):
    inverse = conjugate(pose[..., 3:])
    linear, angular = twist.split(3, -1)
    return torch.cat((rotate(inverse, linear), rotate(inverse, angular + cross(linear, pose[..., :3]))), -1)


def left_jacobian(rotation_vector):
    """Returns the matrices that turn a twist's translation into that of its pose."""
    angle = rotation_vector.norm(dim=-1)[:, None, None].clamp(min=1e-5)
    identity = torch.eye(3, dtype=rotation_vector.dtype)
    skew = cross(identity, rotation_vector[:, None])
    return identity + (1 - angle.cos()) / angle**2 * skew + (angle - angle.sin()) / angle**3 * skew @ skew


def exponential(_, twist):
    linear, rotation_vector = twist.double().split(3, -1)
    half_angle = rotation_vector.norm(dim=-1, keepdim=True) / 2
    axis = rotation_vector / 2 * torch.sinc(half_angle / torch.pi)
    translation = (left_jacobian(rotation_vector) @ linear[..., None])[..., 0]
    return torch.cat((translation, axis, half_angle.cos()), -1).to(twist.dtype)


def logarithm(_, pose):
    translation, axis, real = pose.double().split((3, 3, 1), -1)
    half_angle = torch.atan2(axis.norm(dim=-1, keepdim=True), real.abs())
    rotation_vector = 2 * real.sign() * axis / torch.sinc(half_angle / torch.pi)
    linear = torch.linalg.solve(left_jacobian(rotation_vector), translation)
    return torch.cat((linear, rotation_vector), -1).to(pose.dtype)


def pixel_grid(height, width):
    return torch.stack(torch.meshgrid(torch.arange(width), torch.arange(height), indexing="xy"), -1).float()


def reproject(target_from_source, disparity, intrinsics):
    """Returns where the pixels of a frame land in another, and their depth there as a multiple of their own."""
    focal, center = intrinsics.split(2)
    slopes = (pixel_grid(*disparity.shape) - center) / focal
    points = torch.cat((slopes, torch.ones_like(disparity)[..., None], disparity[..., None]), -1)
    moved = move_homogeneous_point(None, target_from_source, points)
    return focal * moved[..., :2] / moved[..., 2:3] + center, moved[..., 2]


def relative_pose(cam_from_world, source, target):
    return multiply(None, cam_from_world[target], invert(None, cam_from_world[source]))


def frame_distance(cam_from_world, disparities, intrinsics, sources, targets, _source_views, _target_views, maps, beta):
    """Returns the mean rigid flow of each pair of frames. The flow without rotation has the weight 1 - `beta`."""
    distances = []
    for source, target, disparity in zip(sources, targets, disparities[maps]):
        pose = relative_pose(cam_from_world, source, target)
        without_rotation = torch.cat((pose[:3], pose.new_tensor((0, 0, 0, 1))))
        total_px = share_in_view = 0
        for motion, weight in ((pose, beta), (without_rotation, 1 - beta)):
            pixels, depth = reproject(motion, disparity, intrinsics[0])
            length_px = (pixels - pixel_grid(*disparity.shape)).norm(dim=-1)
            total_px += weight * torch.where(depth > MIN_DEPTH, length_px, 0).mean()
            share_in_view += weight * (depth > MIN_DEPTH).float().mean()
        distances.append(total_px / share_in_view if share_in_view >= MIN_SHARE_IN_VIEW else FAR_APART_PX)
    return torch.tensor(distances)


def depth_filter(cam_from_world, disparities, intrinsics, frames, tolerances):
    """Counts, for each pixel of `frames`, the neighboring keyframes whose depth agrees with its own."""
    num_keyframes, height, width = disparities.shape
    counts = torch.zeros(len(frames), height, width)
    for count, source, tolerance in zip(counts, frames.tolist(), tolerances):
        for target in (source + step for step in NEIGHBORS if 0 <= source + step < num_keyframes):
            pose = relative_pose(cam_from_world, source, target)
            pixels, relative_depth = reproject(pose, disparities[source], intrinsics)
            u, v = pixels.floor().long().unbind(-1)
            is_inside = (u >= 0) & (u < width - 1) & (v >= 0) & (v < height - 1)
            u, v = u * is_inside, v * is_inside

            around = torch.stack([disparities[target, v + down, u + right] for down in (0, 1) for right in (0, 1)])
            errors = (relative_depth / disparities[source] - 1 / around).abs()
            count += is_inside & (errors < tolerance).any(0)
    return counts


class Operations(SimpleNamespace):
    """A part of the extension. ViPE looks up many operations that it never calls, so these fail only when called."""

    def __getattr__(self, name):
        def fail(*_):
            raise NotImplementedError(f"the stand-in for ViPE's CUDA extension lacks {name}")

        return fail


lietorch_ext = Operations(
    inv=invert,
    mul=multiply,
    act=move_point,
    act4=move_homogeneous_point,
    adjT=apply_transposed_adjoint,
    expm=exponential,
    logm=logarithm,
)
slam_ext = Operations(frame_distance=frame_distance, depth_filter=depth_filter)
corr_ext = droid_net_ext = grounding_dino_ext = scatter_ext = utils_ext = Operations()
