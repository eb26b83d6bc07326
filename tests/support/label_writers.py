"""Writes small label files as ViPE, MegaSaM, Depth Anything 3, RealEstate10K and TUM do, without worldreel's code.

Poses are camera-to-world matrices. Intrinsics are fx, fy, cx, cy in pixels, either once or for each frame.
The writer of each format returns the path of the file that holds the poses.
"""

import tempfile
import zipfile
from fractions import Fraction
from pathlib import Path

import av
import cv2
import numpy as np
import OpenEXR
from scipy.spatial.transform import Rotation


def write_vipe(
    folder: Path,
    name: str,
    world_from_cam,
    intrinsics,
    *,
    depth=None,
    masks=None,
    phrases: dict[int, str] | None = None,
    rgb=None,
    fps: float = 24,
    inds=None,
    model: str = "PINHOLE",
) -> Path:
    """Adds one video to a folder of ViPE's results. `inds` has the frame number of each pose, depth map and mask."""
    inds = np.arange(len(world_from_cam)) if inds is None else np.asarray(inds)
    pose_path = _with_parent(folder / "pose" / f"{name}.npz")
    np.savez(pose_path, data=np.asarray(world_from_cam, np.float32), inds=inds)
    intrinsics = _for_each_frame(intrinsics, len(inds)).astype(np.float32)
    np.savez(_with_parent(folder / "intrinsics" / f"{name}.npz"), data=intrinsics, inds=inds)
    (folder / "intrinsics" / f"{name}_camera.txt").write_text("".join(f"{number}: {model}\n" for number in inds))

    if depth is not None:
        members = {f"{number:05d}.exr": encode_exr(z) for number, z in zip(inds, depth)}
        write_zip(folder / "depth" / f"{name}.zip", members)
    if masks is not None:
        members = {f"{number:05d}.png": encode_png(mask) for number, mask in zip(inds, masks)}
        write_zip(folder / "mask" / f"{name}.zip", members)
        lines = [f"{instance}: {phrase}\n" for instance, phrase in ({0: "background"} | (phrases or {})).items()]
        (folder / "mask" / f"{name}.txt").write_text("".join(lines), "utf-8")
    if rgb is not None:
        write_mp4(folder / "rgb" / f"{name}.mp4", rgb, fps)
    return pose_path


def write_megasam(path: Path, world_from_cam, intrinsics, depth, rgb) -> Path:
    """Writes MegaSaM's final result, which is not compressed and has one camera matrix for all frames."""
    np.savez(
        _with_parent(path),
        images=np.asarray(rgb, np.uint8),
        depths=np.clip(np.float16(depth), 1e-3, 1e2),
        intrinsic=_camera_matrices(intrinsics, len(depth))[0],
        cam_c2w=np.asarray(world_from_cam, np.float32),
    )
    return path


def write_da3(path: Path, world_from_cam, intrinsics, depth, rgb=None) -> Path:
    """Writes the compressed `npz` export of Depth Anything 3, or without `rgb` its `mini_npz`."""
    frames = {} if rgb is None else {"image": np.asarray(rgb, np.uint8)}
    np.savez_compressed(
        _with_parent(path),
        **frames,
        depth=np.asarray(depth, np.float32),
        conf=np.full(np.shape(depth), 3.5, np.float32),
        extrinsics=np.linalg.inv(world_from_cam)[:, :3].astype(np.float32),
        intrinsics=_camera_matrices(intrinsics, len(depth)),
    )
    return path


def write_realestate10k(path: Path, world_from_cam, intrinsics, size: tuple[int, int], seconds) -> Path:
    """Writes a RealEstate10K pose file for frames of `size` (height, width) at the times `seconds`."""
    height, width = size
    fractions = _for_each_frame(intrinsics, len(seconds)) / (width, height, width, height)
    lines = ["https://videos.invalid/watch?v=0123456789a"]
    for time, camera, cam_from_world in zip(seconds, fractions, np.linalg.inv(world_from_cam), strict=True):
        lines.append(f"{round(time * 1e6)} {_join([*camera, 0, 0, *cam_from_world[:3].ravel()])}")
    _with_parent(path).write_text("\n".join(lines) + "\n")
    return path


def write_tum(path: Path, world_from_cam, seconds) -> Path:
    lines = ["# timestamp tx ty tz qx qy qz qw"]
    for time, pose in zip(seconds, np.asarray(world_from_cam), strict=True):
        quaternion_xyzw = Rotation.from_matrix(pose[:3, :3]).as_quat()
        lines.append(f"{time:.6f} {_join([*pose[:3, 3], *quaternion_xyzw])}")
    _with_parent(path).write_text("\n".join(lines) + "\n")
    return path


def write_trajectory(path: Path, world_from_cam, convention: str, header: str = "") -> Path:
    """Writes the eight columns of TUM, with a counter as the time, in a convention such as `opengl wxyz`."""
    matrices = np.array(world_from_cam)
    if "opengl" in convention:
        matrices[:, :3, 1:3] *= -1
    if "world-to-camera" in convention:
        matrices = np.linalg.inv(matrices)
    x, y, z, w = Rotation.from_matrix(matrices[:, :3, :3]).as_quat().T
    quaternions = (w, x, y, z) if "wxyz" in convention else (x, y, z, w)
    np.savetxt(path, np.column_stack((range(len(matrices)), matrices[:, :3, 3], *quaternions)), header=header)
    return path


def write_mp4(path: Path, rgb, fps: float = 24) -> Path:
    """Encodes frames of even height and width with little loss."""
    with av.open(str(_with_parent(path)), "w") as container:
        rate = Fraction(fps).limit_denominator(1001)
        stream = container.add_stream("libx264", rate=rate, options={"crf": "12", "preset": "veryfast"})
        stream.codec_context.height, stream.codec_context.width = rgb[0].shape[:2]
        for image in rgb:
            container.mux(stream.encode(av.VideoFrame.from_ndarray(np.ascontiguousarray(image), format="rgb24")))
        container.mux(stream.encode())
    return path


def write_zip(path: Path, members: dict[str, bytes]) -> None:
    with zipfile.ZipFile(_with_parent(path), "w", zipfile.ZIP_DEFLATED) as archive:
        for name, content in members.items():
            archive.writestr(name, content)


def encode_exr(depth) -> bytes:
    with tempfile.NamedTemporaryFile(suffix=".exr") as file:
        header = {"compression": OpenEXR.ZIP_COMPRESSION, "type": OpenEXR.scanlineimage}
        OpenEXR.File(header, {"Z": np.ascontiguousarray(depth, np.float16)}).write(file.name)
        return file.read()


def encode_png(mask) -> bytes:
    return cv2.imencode(".png", np.asarray(mask, np.uint8))[1].tobytes()


def _for_each_frame(intrinsics, count: int) -> np.ndarray:
    return np.broadcast_to(np.asarray(intrinsics, np.float64), (count, np.shape(intrinsics)[-1]))


def _camera_matrices(intrinsics, count: int) -> np.ndarray:
    rows = _for_each_frame(intrinsics, count)
    return np.array([[[fx, 0, cx], [0, fy, cy], [0, 0, 1]] for fx, fy, cx, cy in rows], np.float32)


def _join(numbers) -> str:
    return " ".join(f"{number:.9f}" for number in numbers)


def _with_parent(path: Path) -> Path:
    path.parent.mkdir(parents=True, exist_ok=True)
    return path
