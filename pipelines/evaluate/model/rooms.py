"""`worldreel evaluate rooms`: generates held-out synthetic rooms, and compares them with ground truth."""

# pyright: reportOptionalMemberAccess=false, reportOptionalSubscript=false
# true and generated rooms have all labels

import io
import itertools
import json
from collections.abc import Sequence
from dataclasses import dataclass, fields, replace
from functools import partial

import cv2
import numpy as np
import torch
from jaxtyping import Bool, Float64, UInt8
from PIL import Image

from ....annotate.datasets.synthetic import rooms
from ....shared import output
from ....shared.clip import KEY_STRIDE, AnnotatedClip
from ....shared.config import digest
from ....shared.geometry import metrics
from ....shared.labels import visualize
from ....shared.output import RecordEntry, kinds
from ....shared.shards import codecs
from ....train.config import Size
from ....train.config.upgrade import load_train_recipe
from ....train.run.monitoring import motion
from ...generate.generator import ClipGenerator, locate
from ...generate.run import generator, size_of
from ...train.rooms import HELD_OUT
from . import camera_control, decoder

NUM_SHOWN, COLUMNS = 10, 5
"""The number of rooms that are shown, and how many of them are side by side in the animation."""
OTHER_SPEEDS = (0.5, 0.75, 1.5)
"""Factors on the speeds that all rooms are trained with."""
_FILES = ("scores.json", "clips.png", "clips.webp")


@dataclass(frozen=True, kw_only=True)
class RoomScores:
    """The metrics of a generated clip of a synthetic room, compared with the rendered ground truth.

    `first_half` and `second_half` are the PSNR in dB of each half of the video, without the input frame. The `copied`
    fields hold the same for a baseline that repeats the input frame.
    """

    first_half: float
    second_half: float
    copied_first_half: float
    copied_second_half: float
    edges: float
    """Mean difference between neighboring pixels, as a share of the true clip's: below 1 is softer."""
    mask_iou: float
    """The IoU of the dynamic masks of the latent frames."""
    mask_iou_of_all: float
    """The IoU of the dynamic masks of all frames."""
    depth_log_rmse: float
    """The error of depth after alignment by one scale per clip."""
    scene_flow: float
    """As `scene_flow_of_all`, but only inside the generated motion mask, which flatters a model that misses objects."""
    scene_flow_of_all: float
    """The relative error of scene flow over four frames, at all truly moving pixels. Predicting no motion gives 1."""
    camera_deg: float
    """Error of the last camera's rotation."""
    still_camera_deg: float
    """The rotation error of a camera that does not rotate, which is the mean of the training data."""
    obeys: float
    """1 if reversing the camera's motion in the prompt reverses it in the video, by PSNR. NaN for a fixed camera."""
    object_obeys: float = float("nan")
    """1 if reversing an object's direction in the prompt reverses it in the generated optical flow."""
    others_px: float = float("nan")
    """How many pixels the other dynamic objects deviate over the clip when the caption reverses one. Ideally 0."""
    rest_px: float = float("nan")
    """How many pixels the static scene deviates over the clip when the caption reverses one object."""


def score(
    generated: AnnotatedClip, true: AnnotatedClip, opposite: tuple[np.ndarray, AnnotatedClip] | None
) -> RoomScores:
    """Compares the video, depth, masks, scene flow and camera of a generated synthetic room with the ground truth.

    `opposite` tests whether the model follows its prompt. It holds the frames generated from a caption with the
    opposite camera motion, and the true clip of that motion.
    """
    half = len(true.rgb) // 2 + 1
    copied = np.broadcast_to(true.rgb[:1], true.rgb.shape)
    latent_frames = slice(None, None, KEY_STRIDE)
    has_depth = generated.depth.valid
    log_error = np.log(generated.depth.z[has_depth]) - np.log(true.depth.z[has_depth])
    scale = float(np.exp(-np.median(log_error)))
    rotation, true_rotation = (clip.cameras.world_from_cam[-1, :3, :3] for clip in (generated, true))

    obeys = float("nan")
    if opposite is not None:
        frames, true_opposite = opposite
        obeys = float(metrics.psnr(frames[1:], true_opposite.rgb[1:]) > metrics.psnr(frames[1:], true.rgb[1:]))

    return RoomScores(
        first_half=metrics.psnr(generated.rgb[1:half], true.rgb[1:half]),
        second_half=metrics.psnr(generated.rgb[half:], true.rgb[half:]),
        copied_first_half=metrics.psnr(copied[1:half], true.rgb[1:half]),
        copied_second_half=metrics.psnr(copied[half:], true.rgb[half:]),
        edges=_measure_sharpness(generated.rgb[1:]) / _measure_sharpness(true.rgb[1:]),
        mask_iou=_iou(generated.motion.dynamic[latent_frames], true.motion.dynamic[latent_frames]),
        mask_iou_of_all=_iou(generated.motion.dynamic, true.motion.dynamic),
        depth_log_rmse=float(np.sqrt(np.mean((log_error - np.median(log_error)) ** 2))),
        scene_flow=_scene_flow_error(generated, true, scale, generated.motion.dynamic & true.motion.dynamic),
        scene_flow_of_all=_scene_flow_error(generated, true, scale, true.motion.dynamic),
        camera_deg=_angle(rotation.T @ true_rotation),
        still_camera_deg=_angle(true_rotation),
        obeys=obeys,
    )


def score_reversed_object(
    generated: AnnotatedClip, other: AnnotatedClip, true: AnnotatedClip, true_other: AnnotatedClip
) -> dict[str, float]:
    """Measures whether reversing one object's direction in the caption reverses that object, and nothing else.

    `generated` and `true` belong to the original caption. `other` and `true_other` start from the same frame, with a
    caption that reverses instance 1. Returns whether that object follows the caption, and by how many pixels the other
    objects and the static scene deviate.
    """
    ids, other_ids = (clip.motion.instances[:-1:KEY_STRIDE] for clip in (true, true_other))

    def flow_distance(first: AnnotatedClip, second: AnnotatedClip, where: Bool[np.ndarray, "Q H W"]) -> float:
        """The median distance between the flows of two clips, summed over every fourth frame."""
        distances = np.linalg.norm(first.key_flow.forward - second.key_flow.forward, axis=-1)
        medians = [np.median(distance[mask]) for distance, mask in zip(distances, where) if mask.any()]
        return float(np.sum(medians)) if medians else float("nan")

    on_reversed_object = (ids == 1) & (other_ids == 1)
    is_same_instance = ids == other_ids
    return {
        "object_obeys": float(
            flow_distance(other, true_other, on_reversed_object) < flow_distance(other, true, on_reversed_object)
        ),
        "others_px": flow_distance(generated, other, is_same_instance & (ids > 1)),
        "rest_px": flow_distance(generated, other, is_same_instance & (ids == 0)),
    }


def _iou(generated: Bool[np.ndarray, "T H W"], true: Bool[np.ndarray, "T H W"]) -> float:
    return metrics.mask(torch.tensor(generated), torch.tensor(true))["iou"]


def _scene_flow_error(
    generated: AnnotatedClip, true: AnnotatedClip, scale: float, pixels: Bool[np.ndarray, "T H W"]
) -> float:
    """Returns the generated scene flow's error at `pixels`, after scaling it, relative to the true motion."""
    starts = pixels[:-1:KEY_STRIDE]
    return metrics.scene_flow_error(
        scale * generated.motion.key_scene_flow[starts], true.motion.key_scene_flow[starts]
    ).relative


def _measure_sharpness(video: UInt8[np.ndarray, "T H W 3"]) -> float:
    return float(sum(np.abs(np.diff(video.astype(np.float32), axis=axis)).mean() for axis in (1, 2)))


def _angle(rotation: Float64[np.ndarray, "3 3"]) -> float:
    return float(metrics.angle_deg(torch.tensor(rotation)))


def evaluate(
    run: str | None, to: str, *, count: int = 50, render: bool = True, match_objects: bool = False
) -> dict[str, float]:
    """Evaluates a trained model by generating held-out synthetic rooms, and returns its mean scores.

    Writes the scores to `to`/scores.json, and previews of the first rooms to clips.png and clips.webp.
    """
    output.check(to, kinds.ROOM_SCORES)
    generate = generator(run, render=render, match_objects=match_objects)
    fingerprint = digest([count, generate.settings])
    with output.write(to, kinds.ROOM_SCORES) as target:
        target.check_names(_FILES)
        means, shown = _score_rooms(generate, size_of(run), count)
        means |= metrics.prefixed("other_motion_", score_other_motion(run, count))
        if "camera" in generate.conditions:
            means |= camera_control.evaluate(generate, size_of(run), count)

        scores = json.dumps({"rooms": count} | means, indent=1).encode()
        rows = [_draw_row(*pair) for pair in shown]
        sheet = codecs.encode_image(np.concatenate([_draw_titles(rows[0].shape[1]), *rows]))
        contents: dict[str, bytes] = dict(zip(_FILES, (scores, sheet, _animate(shown))))
        target.commit({name: RecordEntry(fingerprint=fingerprint, files=[name]) for name in _FILES}, contents)
    return means


def _score_rooms(
    generate: ClipGenerator, size: Size, count: int
) -> tuple[dict[str, float], list[tuple[AnnotatedClip, AnnotatedClip]]]:
    """Generates and scores `count` held-out synthetic rooms, also with captions that reverse a motion.

    Returns the mean scores, and the first few (generated, true) pairs for the previews.
    """
    scores = []
    shown = []
    room = partial(rooms.clip, **size.model_dump())
    for number in HELD_OUT[:count]:
        true = room(number)
        true_opposite = room(number, reverse="camera")
        opposite = None
        generated = generate(true.rgb[0], true.caption)
        if true_opposite.caption != true.caption:
            opposite = generate(true.rgb[0], true_opposite.caption).rgb, true_opposite

        true_other = room(number, reverse="object")
        object_scores = score_reversed_object(generated, generate(true.rgb[0], true_other.caption), true, true_other)
        scores.append(replace(score(generated, true, opposite), **object_scores))
        if len(shown) < NUM_SHOWN:
            shown.append((generated, true))

    names = [field.name for field in fields(RoomScores)]
    means = {name: _nanmean([getattr(room_scores, name) for room_scores in scores]) for name in names}
    return means, shown


def _nanmean(values: list[float]) -> float:
    return float("nan") if np.isnan(values).all() else float(np.nanmean(values))


def score_other_motion(run: str | None, count: int) -> dict[str, float]:
    """Measures the decoder's median motion errors on synthetic rooms with unseen speeds and free camera paths.

    All training rooms have the same speeds, so only other speeds show whether the decoder reads motion from the latent
    or has memorized it. The latents are encoded from the true clips.
    """
    run_folder, model_folder = locate(run)
    recipe = load_train_recipe(run_folder / "recipe.yaml")
    size = recipe.sizes[0]

    errors = []
    with decoder.load_decoder(model_folder, recipe) as predict:
        for number, speed in zip(HELD_OUT[:count], itertools.cycle(OTHER_SPEEDS)):
            windows = motion.cut_windows(rooms.clip(number, **size.model_dump(), path=0, speed=speed), size)
            errors.append(motion.measure_motion(map(predict, windows), windows))
    return motion.median_errors(errors)


def _animate(shown: Sequence[tuple[AnnotatedClip, AnnotatedClip]]) -> bytes:
    """Encodes an animated WebP with a grid of generated clips, each above its ground truth."""
    columns = [np.concatenate((generated.rgb, true.rgb), axis=1) for generated, true in shown]
    rows = [np.concatenate(columns[start : start + COLUMNS], axis=2) for start in range(0, len(columns), COLUMNS)]
    width = max(row.shape[2] for row in rows)
    rows = [np.pad(row, ((0, 0), (0, 0), (0, width - row.shape[2]), (0, 0)), constant_values=255) for row in rows]

    first, *rest = map(Image.fromarray, np.concatenate(rows, axis=1))
    file = io.BytesIO()
    duration = round(1000 / shown[0][1].fps)
    first.save(file, "WEBP", save_all=True, append_images=rest, duration=duration, loop=0, quality=85)
    return file.getvalue()


def _draw_row(generated: AnnotatedClip, true: AnnotatedClip) -> UInt8[np.ndarray, "h w 3"]:
    """Draws one row of a contact sheet that compares a generated clip with its ground truth.

    It shows the input frame, four generated and four true frames, both first depth maps, and both last motion masks.
    """
    shown_frames = [(len(true.rgb) - 1) * quarter // 4 for quarter in range(1, 5)]
    nearest = true.depth.z[0].min()
    farthest = true.depth.z[0].max()
    scale = np.median(true.depth.z[generated.depth.valid] / generated.depth.z[generated.depth.valid])
    depths = [(z - nearest) / (farthest - nearest) for z in (generated.depth.z[0] * scale, true.depth.z[0])]
    masks = [clip.motion.dynamic[-1] for clip in (generated, true)]
    maps = visualize.heat(np.array([*depths, *masks], np.float32), 1.0)
    panels = [true.rgb[0], *generated.rgb[shown_frames], *true.rgb[shown_frames], *maps]
    return np.concatenate([np.pad(panel, ((0, 2), (0, 2), (0, 0)), constant_values=255) for panel in panels], 1)


def _draw_titles(width: int) -> UInt8[np.ndarray, "20 w 3"]:
    """Draws the header of the contact sheet, with titles above its 13 columns of images."""
    strip = np.full((20, width, 3), 255, np.uint8)
    column = width // 13
    for number, title in ((0, "given"), (1, "generated"), (5, "true"), (9, "depth, true"), (11, "mask, true")):
        cv2.putText(strip, title, (number * column + 2, 14), cv2.FONT_HERSHEY_SIMPLEX, 0.42, (0, 0, 0), 1, cv2.LINE_AA)
    return strip
