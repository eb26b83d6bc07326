"""One file for each sequence in the layout of TAPVid-3D: frames as JPEG, and tracks in the frame of each camera."""

from pathlib import Path

import cv2
import numpy as np
from jaxtyping import Bool, Float32

from ....shared import camera
from ....shared.clip import Tracks
from ..sequence import ExportSequence, Format, MissingLabels
from ..tracks import is_inside, track_sequence

_JPEG_QUALITY = 95
_NOTED_ZOOM = 0.01
"""The relative change of the focal length from which the export warns that the layout cannot hold it."""


def write(sequence: ExportSequence, root: Path) -> None:
    """Writes the frames and 3-D point tracks of a sequence as an `.npz` file in the format of TAPVid-3D."""
    queries, tracks = track_sequence(sequence)
    if not len(queries):
        raise MissingLabels("it has no tracks, which need pixels with depth and valid scene flow")

    images = []
    poses = []
    frame_intrinsics = []
    query_frames, query_x, query_y = queries.astype(int).T
    is_moving = np.zeros(len(queries), bool)
    for frame in sequence.frames():
        images.append(
            cv2.imencode(".jpg", frame.rgb[..., ::-1], (cv2.IMWRITE_JPEG_QUALITY, _JPEG_QUALITY))[1].tobytes()
        )
        poses.append(frame.world_from_cam)
        frame_intrinsics.append(frame.intrinsics)
        starts_here = query_frames == frame.number
        is_moving[starts_here] = frame.dynamic[query_y[starts_here], query_x[starts_here]]

    cam_from_world = camera.invert(np.stack(poses))
    p_cam = camera.transform(cam_from_world[:, None], _fill_lost_positions(tracks))

    # TAPVid-3D stores one set of intrinsics for all frames. Adjust x and y so that each point keeps its pixel.
    intrinsics = np.stack(frame_intrinsics)[:, None]
    median_intrinsics = np.median(intrinsics[:, 0], axis=0)
    z = p_cam[..., 2:]
    p_cam[..., :2] = (
        p_cam[..., :2] * intrinsics[..., :2] + z * (intrinsics[..., 2:] - median_intrinsics[2:])
    ) / median_intrinsics[:2]
    if (zoom := np.abs(intrinsics[..., 0] / median_intrinsics[0] - 1).max()) > _NOTED_ZOOM:
        sequence.notes.append(
            f"the camera zooms, but TAPVid-3D stores one focal length. To keep each point on its pixel, "
            f"its x and y were rescaled by up to {zoom:.0%}."
        )

    # TAPVid-3D cannot mark a position as unknown, so its readers would take a point that is lost in view for occluded.
    is_in_view = (z[..., 0] > 0) & is_inside(camera.project(p_cam, median_intrinsics, near=1e-6), sequence.view)
    is_complete = np.asarray((tracks.valid | ~is_in_view).all(0))
    if not is_complete.any():
        raise MissingLabels("all its tracks are lost inside the image")
    if not is_complete.all():
        sequence.notes.append(_describe_partial_tracks(sequence, ~is_complete, is_moving))

    np.savez_compressed(
        root / f"{sequence.name}.npz",
        images_jpeg_bytes=np.array(images, np.bytes_),  # strings of one length need no pickle
        queries_xyt=queries[is_complete][:, (1, 2, 0)],
        tracks_XYZ=p_cam[:, is_complete].astype(np.float32),
        visibility=tracks.visible[:, is_complete],
        fx_fy_cx_cy=median_intrinsics,
        extrinsics_w2c=cam_from_world,
        valid=tracks.valid[:, is_complete],
        scale_source=sequence.shot.scale_source,
        partial_queries_xyt=queries[~is_complete][:, (1, 2, 0)],
        partial_tracks_XYZ=p_cam[:, ~is_complete].astype(np.float32),
        partial_visibility=tracks.visible[:, ~is_complete],
        partial_valid=tracks.valid[:, ~is_complete],
    )


def _describe_partial_tracks(
    sequence: ExportSequence, is_partial: Bool[np.ndarray, " N"], is_moving: Bool[np.ndarray, " N"]
) -> str:
    """Builds a warning that says how many point tracks are missing from `tracks_XYZ` in a TAPVid-3D export.

    Tracking lost these points while they were inside the image, which the format would mistake for occlusion.
    """
    text = f"{is_partial.sum()} of {len(is_partial)} tracks were left out of `tracks_XYZ`"
    if is_moving.any():
        is_left_out = is_partial[is_moving]
        text += (
            f", including {is_left_out.sum()} of the {len(is_left_out)} on moving objects ({is_left_out.mean():.0%})"
        )
    text += (
        ". Their points are lost while still in view, which TAPVid-3D would treat as occlusion. "
        "To use them, read `partial_tracks_XYZ` together with `partial_valid`."
    )
    if len(sequence.shot.rows) > 1:
        text += " With --shot, a track on a moving object is unknown before the clip of its query."
    return text


def _fill_lost_positions(tracks: Tracks) -> Float32[np.ndarray, "T N 3"]:
    """Returns world positions in which a lost point stays where it was last known. Readers project every point."""
    num_frames, num_points = tracks.valid.shape
    known_frames = np.where(tracks.valid, np.arange(num_frames)[:, None], tracks.valid.argmax(0))
    return tracks.p_world[np.maximum.accumulate(known_frames), np.arange(num_points)]


FORMAT = Format(write=write, requires=("cameras", "depth", "motion"), has_video=False, version=5)
