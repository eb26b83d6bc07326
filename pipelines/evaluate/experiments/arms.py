"""Builds the recipe of each variant (arm) of the paper's ablation, and evaluates its model on labeled clips."""

from dataclasses import replace

import numpy as np
import torch
from jaxtyping import Float, UInt8
from torch import Tensor
from torch.nn import functional as F

from ....shared.clip import KEY_STRIDE, AnnotatedClip, Flow
from ....shared.config import Config
from ....shared.errors import InputError
from ....shared.geometry import metrics, warp
from ....shared.labels import visualize
from ....train.config import Decoder, Generator, Joint, Phase, SelfSupervised, Stage, TrainRecipe
from ....train.data.noise import Noise
from ....train.data.sample import Batch, Predicted, normalize_rgb
from ....train.encoding import latents
from ....train.generate.sampling import generate
from ....train.models.world_model import Models
from ....train.stages.clean_latents import encode_clean_latent
from ....train.stages.generator import Denoised, denoise
from ..model.decoder import measure_prediction, predict_constant

CLEAN, NOISY = "clean ", "noisy "
"""Prefixes of the metrics of the decoder's two inputs: a clip's true latent, and one that the transformer denoised."""
NUM_TIMES = 9
"""The number of diffusion times from which each clip is denoised."""


class Arm(Config):
    """One row of the ablation: a model and its stages. Options that a stage does not set are those of the recipe."""

    geometry_latent: bool = True
    stages: tuple[Stage, ...] = (Generator(), Decoder(), Joint())
    split_joint: bool = False
    """Train the transformer and the decoder apart, each for the steps of the joint stage."""


ARMS = {
    "full": Arm(),
    "base_finetuned": Arm(geometry_latent=False, stages=(Generator(),)),
    "without_geometry_latent": Arm(geometry_latent=False),
    "without_joint": Arm(stages=(Generator(), Decoder())),
    "without_joint_equal_steps": Arm(split_joint=True),
    "frozen_backbone": Arm(stages=(Generator(), Decoder(), Joint(freeze_backbone=True))),
    "self_supervised": Arm(stages=(Generator(), SelfSupervised())),
    **{
        f"reg_weight_{weight:g}": Arm(stages=(Generator(), Decoder(), Joint(reg_weight=weight)))
        for weight in (0.0, 0.05, 0.5, 5.0)
    },
}
"""The paper's arms, a control, a sweep of the weight of its regularizers, and training without labels."""


def make_arm_recipe(base: TrainRecipe, name: str, seed: int) -> TrainRecipe:
    """Builds the training recipe of the ablation variant (arm) `name` from a base recipe.

    The variant decides what is trained and how, for example with a frozen backbone. The numbers of steps, learning
    rates and other options come from the base, but warping and upscaling are turned off.

    Raises InputError if the variant is unknown, or needs a kind of training phase that the base lacks.
    """
    if name not in ARMS:
        raise InputError(f"arm {name!r}: expected one of {', '.join(ARMS)}")

    arm = ARMS[name]
    phases = tuple(phase for stage in arm.stages for phase in _make_stage_phases(base, stage, name))
    if arm.split_joint:
        phases = tuple(part for phase in phases for part in _split_joint(phase))

    # If the base has a renderer, it is trained last.
    renders = base.model.renderer and any("dpt" in stage.networks for stage in arm.stages)  # it needs a trained DPT
    phases += tuple(phase for phase in base.phases if renders and "renderer" in phase.stage.networks)
    model = base.model.changed(geometry_latent=arm.geometry_latent, renderer=renders, warp=False, upscale=1, seed=seed)
    return base.changed(model=model, phases=phases, seed=seed)


def begins_with(recipe: TrainRecipe, other: TrainRecipe) -> bool:
    """Checks whether `recipe` is `other` followed by more training, so that it can start from that final checkpoint.

    Both must have the same model, and either both or neither must train the decoder.
    """
    count = len(other.phases)
    return (
        count < len(recipe.phases)
        and recipe.phases[:count] == other.phases
        and recipe.model == other.model
        and has_decoder(recipe) == has_decoder(other)  # a checkpoint holds the modules that some phase trains
    )


def has_decoder(recipe: TrainRecipe) -> bool:
    """Whether some phase trains the decoder. Without one, the model's geometry means nothing."""
    return any("dpt" in phase.stage.networks for phase in recipe.phases)


@torch.no_grad()
def measure_held_out(models: Models, batch: Batch, index: int, *, decoder: bool) -> dict[str, float]:
    """Computes the diffusion losses on one held-out clip and, with `decoder`, the errors of the decoded geometry.

    Both are averaged over nine diffusion times. The decoder is also scored on the clean latent. `index` seeds the
    noise, so that all compared models see the same noise.
    """
    labels = batch
    batch = batch.to(models.device)
    batch = replace(batch, encoded=latents.encode_batch(models.vae, batch, models.config.latent))  # once for all times

    by_time: list[dict[str, float]] = []
    for position in range(index * NUM_TIMES, (index + 1) * NUM_TIMES):
        denoised = _denoise(models, batch, position)
        measures = {name: float(value) for name, value in denoised.losses.items()}
        if decoder:
            predicted = _predict(models, models.decoder_input(denoised.x0))
            measures |= metrics.prefixed(NOISY, measure_prediction(predicted, labels))
        by_time.append(measures)

    clean = measure_prediction(_predict(models, encode_clean_latent(models, batch)), labels) if decoder else {}
    return metrics.prefixed(CLEAN, clean) | metrics.average(by_time)


def measure_baseline(batch: Batch) -> dict[str, float]:
    """Scores the trivial prediction that a trained model has to beat.

    It has constant depth, a static camera and a static scene, and repeats the first frame.
    """
    errors = measure_prediction(predict_constant(batch), batch)
    rgb = batch.rgb[0].cpu()
    psnr = metrics.psnr(rgb[:1].expand_as(rgb[1:]).numpy(), rgb[1:].numpy())
    return metrics.prefixed(CLEAN, errors) | metrics.prefixed(NOISY, errors) | {"made PSNR": psnr}


def generate_from(models: Models, batch: Batch, *, steps: int | None, seed: int, render: bool = True) -> AnnotatedClip:
    """Generates a clip from the first frame and the caption of the batch's only sample, at that sample's size.

    `steps` defaults to the model's own number of sampling steps.
    """
    frames, height, width = batch.rgb.shape[1:4]
    return generate(
        models,
        batch.rgb[0, 0].numpy(),
        batch.captions[0],
        frames=frames,
        height=height,
        width=width,
        steps=steps or models.config.sampling_steps,
        guidance=models.config.guidance,
        seed=seed,
        render=render,
    )


def measure_generated(clip: AnnotatedClip, batch: Batch, *, decoder: bool) -> dict[str, float]:
    """Compares a generated clip with the real clip that supplied its first frame, given as a batch of one.

    Returns the PSNR and, with `decoder`, the errors of depth, camera rotation and motion masks at the latent frames.
    These are meaningful only if the caption says what happens after the first frame.
    """
    errors = {"PSNR": metrics.psnr(clip.rgb[1:], batch.rgb[0, 1:].numpy())}
    if not decoder or clip.depth is None or clip.cameras is None or clip.motion is None:
        return errors

    latent_frames = slice(None, None, KEY_STRIDE)
    valid = batch.key_valid[0]
    if valid.any():
        generated_depth = torch.tensor(clip.depth.z[latent_frames])[valid]
        true_depth = batch.key_depth[0][valid]
        errors["true depth log-RMSE"] = metrics.scaled_depth(generated_depth, true_depth)["log_rmse"]
    if bool(batch.has_cameras):
        world_from_generated = torch.tensor(clip.cameras.world_from_cam[latent_frames, :3, :3])
        generated_from_true = world_from_generated.mT @ batch.world_from_cam[0, :, :3, :3].double()
        errors["true camera angle"] = float(metrics.angle_deg(generated_from_true[1:]).mean())
    if bool(batch.has_motion):
        generated_masks = torch.tensor(clip.motion.dynamic[latent_frames])
        errors["true mask IoU"] = metrics.mask(generated_masks, batch.dynamic[0])["iou"]
    return errors


def flow_gap(clip: AnnotatedClip, estimated_flow: Flow) -> float:
    """Returns the mean end-point error, in pixels, between generated flow and flow estimated from the frames.

    Only pixels whose generated flow is forward-backward consistent count, unless there are none.
    """
    assert clip.key_flow is not None
    trip = warp.round_trip(torch.tensor(clip.key_flow.forward), torch.tensor(clip.key_flow.backward))
    is_consistent = trip.is_consistent().numpy()
    gap = np.linalg.norm(estimated_flow.forward - clip.key_flow.forward, axis=-1)
    return float(gap[is_consistent].mean() if is_consistent.any() else gap.mean())


@torch.no_grad()
def latent_features(models: Models, rgb: UInt8[np.ndarray, "T H W 3"]) -> Float[Tensor, "1 D"]:
    """Encodes a video into a feature vector with the VAE, for a Fréchet distance that needs no further network.

    The latents after the first frame are average-pooled to a grid of 2 x 3, and flattened.
    """
    latent = latents.encode(models.vae, normalize_rgb(torch.tensor(rgb, device=models.device))[None]).mean[:, 1:]
    return F.adaptive_avg_pool2d(latent.flatten(0, 1), (2, 3)).flatten()[None].cpu()


@torch.no_grad()
def draw_maps(models: Models, batch: Batch) -> UInt8[np.ndarray, "H W 3"]:
    """Draws a grid of images that compares the decoder's outputs with the labels, at a clip's middle latent frame.

    The columns show RGB, depth, the motion mask and the length of scene flow. The rows show the labels, the output for
    the clean latent, and the output for the latent that the transformer predicts from a noisy one.
    """
    on_device = batch.to(models.device)
    denoised = models.decoder_input(_denoise(models, on_device, position=3).x0)  # from time 181 of 1000
    predictions = [_predict(models, latent) for latent in (encode_clean_latent(models, on_device), denoised)]
    rows = [
        (batch.key_depth, batch.dynamic.float(), batch.scene_flow),
        *((predicted.depth, predicted.dynamic_logit.sigmoid(), predicted.scene_flow) for predicted in predictions),
    ]

    # All rows use the color scale of the labels.
    k = batch.key_depth.shape[1] // 2
    rgb = batch.rgb[0, KEY_STRIDE * k].numpy()
    max_depth = float(batch.key_depth[0, k].max())
    max_speed = float(batch.scene_flow[0, k].norm(dim=-1).max())
    lines = []
    for depth, dynamic, scene_flow in rows:
        maps = (depth, max_depth), (dynamic, 1.0), (scene_flow.norm(dim=-1), max(max_speed, 1e-3))
        heat = [visualize.heat(values[0, k : k + 1].numpy(), largest)[0] for values, largest in maps]
        lines.append(np.concatenate((rgb, *heat), axis=1))
    return np.concatenate(lines)


def _denoise(models: Models, batch: Batch, position: int) -> Denoised:
    """Denoises one clip with its caption and first frame; `position` determines the noise and its time."""
    noise = Noise(seed=0, positions=(position,))
    return denoise(Generator(caption_dropout=0, image_dropout=0), models, batch, noise)


def _predict(models: Models, latent: Tensor) -> Predicted:
    """Decodes a latent's geometry, and moves it to the CPU. `gate_scene_flow` zeroes the static pixels' scene flow."""
    predicted = models.dpt(latent).cpu()
    is_kept = (predicted.dynamic_logit > 0) | (not models.config.gate_scene_flow)
    return replace(predicted, scene_flow=predicted.scene_flow * is_kept[..., None])


def _split_joint(phase: Phase) -> list[Phase]:
    """Splits a joint phase into a generator phase and a decoder phase with the same steps and options."""
    if not isinstance(phase.stage, Joint):
        return [phase]
    generator = Generator(**phase.stage.model_dump(include=Generator.model_fields.keys() - {"kind"}))
    return [phase.changed(stage=generator), phase.changed(stage=Decoder(decoding=phase.stage.decoding))]


def _make_stage_phases(base: TrainRecipe, stage: Stage, name: str) -> list[Phase]:
    """Adapts the base recipe's schedule for one training stage, such as decoder training, to an ablation variant.

    Returns the base's phases of that kind, overridden by the options that `stage` sets. A self-supervised stage that
    the base lacks gets the schedule of its decoder phases. Raises InputError if no phase is suitable.
    """
    phases = [phase for phase in base.phases if phase.stage.kind == stage.kind]
    if phases:
        options = {option: getattr(stage, option) for option in stage.model_fields_set}
        return [phase.changed(stage=phase.stage.changed(**options)) for phase in phases]

    decoders = [phase.changed(stage=stage) for phase in base.phases if phase.stage.kind == "decoder"]
    if stage.kind == "self_supervised" and decoders:  # it takes the decoder's place
        return decoders
    raise InputError(
        f"arm {name}: the recipe has no phase of kind {stage.kind}, which this variant of the ablation needs. "
        "Add such a phase to the recipe."
    )
