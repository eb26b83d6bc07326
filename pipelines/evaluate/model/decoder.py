"""Errors of the VAE and of the decoder on clips with labels, as the trainer reads them."""

import itertools
import logging
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

import torch

from ....shared import camera
from ....shared.errors import InputError
from ....shared.geometry import metrics
from ....train.config import LABELS, LatentConfig, TrainRecipe
from ....train.data import reader
from ....train.data.sample import Batch, Predicted
from ....train.data.stream import Stream
from ....train.encoding import latents
from ....train.encoding.geometry import depth_and_flow, flow_target, geometry_video
from ....train.models import pose
from ....train.saved import loading
from ....train.stages.clean_latents import encode_clean_latent
from ....train.step import parallel

log = logging.getLogger(__name__)

Predict = Callable[[Batch], Predicted]


def read_batches(
    stream: Stream, dataset_folder: str, recipe: TrainRecipe, max_clips: int, labels: Collection[str] = LABELS
) -> Iterator[Batch]:
    """Yields the first `max_clips` distinct clips of a training stream for evaluation, each as a batch of one.

    Unreadable clips are skipped with a warning. Raises InputError if their share exceeds `reading.max_corrupt`.
    """
    count = min(max_clips, stream.num_clips)
    positions = dict[str, int]()
    for position in itertools.count():  # a clip with a high weight is sampled again before the others are
        positions.setdefault(stream[position].clip_id, position)
        if len(positions) == count:
            break

    log.info(
        f"{dataset_folder}: evaluating the decoder on {count} of {stream.num_clips} clips, "
        "with one window of frames from each clip"
    )
    if unused := stream.describe_unused():
        log.warning(f"{dataset_folder}: {unused}")

    failures = []
    for clip_id, position in positions.items():
        loaded = reader.read(stream, dataset_folder, labels, recipe.reading, [position])
        if loaded.failures:
            failures.append(clip_id)
        else:
            yield loaded.batch
    if len(failures) == count:
        raise InputError(f"{dataset_folder}: none of the {count} evaluation clips could be read")
    if len(failures) > recipe.reading.max_corrupt * count:
        raise InputError(
            f"{dataset_folder}: {len(failures)} of the {count} evaluation clips could not be read, such as "
            f"{failures[0]}. Restore them, or delete them with `worldreel remove` and curate again."
        )
    if failures:
        log.warning(
            f"{dataset_folder}: these clips were not measured, because they could not be read: {', '.join(failures)}"
        )


@contextmanager
def load_decoder(model: Path, recipe: TrainRecipe) -> Iterator[Predict]:
    """Loads a trained model, and yields a function that decodes geometry from a batch's noise-free latent."""
    models = loading.load(model)
    with parallel.inference(models.modules, recipe.parallel):
        yield lambda batch: models.dpt(encode_clean_latent(models, batch.to(models.device))).cpu()


def predict_constant(batch: Batch) -> Predicted:
    """Returns the trivial baseline that a decoder has to beat: constant depth, a static camera and a static scene."""
    return Predicted(
        depth=torch.ones_like(batch.key_depth),
        points=torch.zeros_like(batch.points),
        camera=batch.world_from_cam.new_tensor(pose.REST).expand(*batch.key_depth.shape[:2], 9),
        dynamic_logit=torch.full_like(batch.key_depth, -1.0),
        sky_logit=torch.full_like(batch.key_depth, -1.0),
        scene_flow=torch.zeros_like(batch.scene_flow),
    )


@torch.no_grad()
def measure_round_trip(vae: latents.VideoVAE, batch: Batch, config: LatentConfig) -> dict[str, float]:
    """Measures how much the VAE degrades one clip's depth and flow, by encoding and decoding them as a video.

    Returns the AbsRel of depth and the end-point error of flow in pixels, where depth is valid. The metrics that end in
    `limit` skip the VAE, and show the error of clipping the value ranges alone. The result is empty for a clip without
    depth or flow.
    """
    if not bool(batch.has_flow) or not batch.depth_valid[:, :-1].any():
        return {}

    video, ranges = geometry_video(batch, config)
    decoded = latents.decode(vae, latents.encode(vae, video).mean)
    valid = batch.depth_valid
    errors = {}
    for suffix, frames in (("", decoded), (" limit", video)):
        depth, flow = depth_and_flow(frames, ranges)
        errors[f"AbsRel{suffix}"] = float(((depth - batch.depth).abs() / batch.depth)[valid].mean())
        errors[f"EPE{suffix}"] = float((flow - flow_target(batch, config)).norm(dim=-1)[valid[:, :-1]].mean())
    return errors


def measure_prediction(predicted: Predicted, batch: Batch) -> dict[str, float]:
    """Compares the decoder's depth, cameras, masks and scene flow with the labels of one clip (a batch of one).

    Depth is scored both as it is and after median scaling. Cameras are relative to the first one. Lengths are in scene
    units, and angles in degrees. A metric is left out if the clip lacks its label.
    """
    errors: dict[str, float] = {}
    valid = batch.key_valid
    if valid.any():
        predicted_depth = predicted.depth[valid]
        true_depth = batch.key_depth[valid]
        scaled = metrics.scaled_depth(predicted_depth, true_depth)
        errors["depth log-RMSE"] = metrics.depth(predicted_depth, true_depth)["log_rmse"]
        errors |= {"depth log-RMSE scaled": scaled["log_rmse"], "d1.25 scaled": scaled["delta_1"]}

    if bool(batch.has_cameras):
        world_from_cam, _ = pose.decode(predicted.camera, *batch.key_depth.shape[-2:])
        predicted_from_true = (camera.invert(world_from_cam) @ batch.world_from_cam)[0, 1:].double()
        if valid.any():
            errors["points"] = float((predicted.points - batch.points).norm(dim=-1)[valid].mean())
        errors["camera position"] = float(predicted_from_true[:, :3, 3].norm(dim=-1).mean())
        errors["camera angle"] = float(metrics.angle_deg(predicted_from_true[:, :3, :3]).mean())

    if bool(batch.has_motion):
        errors["mask IoU"] = metrics.mask(predicted.dynamic_logit > 0, batch.dynamic)["iou"]

    has_flow = batch.scene_flow_valid
    regions = {"moving": has_flow & batch.dynamic, "static": has_flow & ~batch.dynamic, "all": has_flow}
    for name, region in regions.items():
        if region.any():
            error = metrics.scene_flow_error(predicted.scene_flow[region], batch.scene_flow[region])
            errors[f"scene flow {name}"] = error.mean
    return errors
