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
from ....train.models import pose, world_model
from ....train.step import parallel, stages

log = logging.getLogger(__name__)

Predict = Callable[[Batch], Predicted]


def read_batches(
    stream: Stream, root: str, recipe: TrainRecipe, max_clips: int, labels: Collection[str] = LABELS
) -> Iterator[Batch]:
    """Reads the first different clips of a stream, each as a batch of one, and says how many are left out.

    Raises InputError if none can be read.
    """
    count = min(max_clips, stream.num_clips)
    positions = dict[str, int]()
    for position in itertools.count():  # a clip with a high weight is sampled again before the others are
        positions.setdefault(stream[position].clip_id, position)
        if len(positions) == count:
            break
    log.info(
        f"{root}: evaluating the decoder on {count} of {stream.num_clips} clips, "
        "with one window of frames from each clip"
    )
    if unused := stream.describe_unused():
        log.warning(f"{root}: {unused}")
    failures = []
    for clip_id, position in positions.items():
        loaded = reader.read(stream, root, labels, recipe.reading, [position])
        if loaded.failures:
            failures.append(clip_id)
        else:
            yield loaded.batch
    if len(failures) == count:
        raise InputError(f"{root}: none of the {count} evaluation clips could be read")
    if failures:
        log.warning(f"{root}: these clips were not measured, because they could not be read: {', '.join(failures)}")


@contextmanager
def load_decoder(model: Path, recipe: TrainRecipe) -> Iterator[Predict]:
    """A trained decoder that reads the clean latent of a batch."""
    models = world_model.load(model)
    with parallel.inference(models.modules, recipe.parallel):
        yield lambda batch: models.dpt(stages.clean(models, batch.to(models.device))).cpu()


def predict_constant(batch: Batch) -> Predicted:
    """The trivial prediction, which a trained decoder has to beat: a constant depth, a camera at rest and a static world."""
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
    """Errors of depth and flow after the geometry video of one clip (a batch of one) went through the VAE and back.

    AbsRel of depth and end-point error of flow in pixels, over pixels with valid depth. `limit` is the error without the VAE, which
    comes from clipping the video's ranges. A clip without depth or flow has no errors.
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
    """Errors of the decoder's output for one clip (a batch of one) against its labels, in units of the scene.

    Depth is measured as it is, and after the clip's median scale; cameras relative to the first, angles in degrees; scene flow over
    moving, static and all pixels. Measures whose label the clip lacks are left out.
    """
    errors: dict[str, float] = {}
    valid = batch.key_valid
    if valid.any():
        ours = predicted.depth[valid]
        true = batch.key_depth[valid]
        scaled = metrics.scaled_depth(ours, true)
        errors["depth log-RMSE"] = metrics.depth(ours, true)["log_rmse"]
        errors |= {"depth log-RMSE scaled": scaled["log_rmse"], "d1.25 scaled": scaled["delta_1"]}
    if bool(batch.has_cameras):
        world_from_cam, _ = pose.decode(predicted.camera, *batch.key_depth.shape[-2:])
        true_from_predicted = (camera.invert(world_from_cam) @ batch.world_from_cam)[0, 1:].double()
        if valid.any():
            errors["points"] = float((predicted.points - batch.points).norm(dim=-1)[valid].mean())
        errors["camera position"] = float(true_from_predicted[:, :3, 3].norm(dim=-1).mean())
        errors["camera angle"] = float(metrics.angle_deg(true_from_predicted[:, :3, :3]).mean())
    if bool(batch.has_motion):
        errors["mask IoU"] = metrics.mask(predicted.dynamic_logit > 0, batch.dynamic)["iou"]
    known = batch.scene_flow_valid
    regions = {"moving": known & batch.dynamic, "static": known & ~batch.dynamic, "all": known}
    for name, part in regions.items():
        if part.any():
            errors[f"scene flow {name}"] = metrics.scene_flow_error(
                predicted.scene_flow[part], batch.scene_flow[part]
            ).mean
    return errors
