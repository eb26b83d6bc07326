"""`worldreel generate`: a clip with all labels from an image and a prompt, by a trained model or the shipped one."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path

import numpy as np
from jaxtyping import UInt8

import train
from pipelines.export import viewer
from pipelines.export.publish import hub
from shared import shards
from shared.clip import AnnotatedClip
from shared.config import load
from shared.errors import InputError
from shared.process import terminal
from train.checkpoint import export
from train.config import Generator, Joint, Size, TrainRecipe
from train.data import stream
from train.experiments import windows
from train.generate import sampling
from train.generate.sampling import Sampler
from train.models import parts
from train.step import parallel

SHIPPED = Path(train.__file__).parent / "weights" / "rooms"
"""The small model that ships with worldreel. It was trained on synthetic rooms only: see its README.md."""


def generate(
    run: str | None,
    out: str,
    image: UInt8[np.ndarray, "H W 3"],
    prompts: Sequence[str],
    sampler: Sampler,
    *,
    step: int | None = None,
    frames: int | None = None,
    overlap: int | None = None,
) -> None:
    """Generate a clip and write it as a shard in `out`/shards and as a page in `out`/look. Without `run` the shipped model is used.

    `step` names a checkpoint of the run; by default it is the finished model, or the newest checkpoint.
    If there are more `frames` than the model makes at once, they are generated window after window (experimental); the drift
    between windows is printed, and saved in the clip's scores. Without `frames` there is one window for each prompt.
    """
    recipe, models = _load_model(run, step)
    size = stream.size_for(image.shape, recipe.clip_sizes)
    steps, guidance = sampler.steps_of(models.config), sampler.guidance_of(models.config)
    _warn_about_sampling(recipe, steps, guidance)
    if overlap is None:
        # a single step starts from noise alone: it sees one frame, not how objects moved before
        overlap = 1 if steps == 1 else min(9, size.frames - 4)
    num_windows = len(prompts) if frames is None else windows.count(frames, size.frames, overlap)
    if num_windows < len(prompts):
        raise InputError(
            f"{frames} frames are {num_windows} windows, too few for {len(prompts)} prompts: leave out --frames"
        )
    with parallel.inference(models.modules, recipe.parallel):
        clip, drifts = windows.generate_long(
            models,
            image,
            prompts,
            num_windows=num_windows,
            overlap=overlap,
            frames=size.frames,
            height=size.height,
            width=size.width,
            sampler=replace(sampler, steps=steps, guidance=guidance),
        )
    for seam, drift in enumerate(drifts, 1):
        measures = ", ".join(f"{name} {value:.3g}" for name, value in vars(drift).items())
        print(f"seam {seam} (experimental): {measures}")
    if frames is not None and frames < len(clip.rgb):
        clip = replace(windows.shorten(clip, frames), id=f"{clip.id}-{frames}")
    save_clip(clip, out)
    print(terminal.plain(str(viewer.show(clip, f"{out}/look"))))


def _warn_about_sampling(recipe: TrainRecipe, steps: int, guidance: float) -> None:
    """Says which sampling options the model was not trained for. They give artifacts, which would look like the model's fault."""
    stages = [phase.stage for phase in recipe.phases if isinstance(phase.stage, Generator | Joint)]
    if stages and steps > 1 and all(stage.least_time == 1 for stage in stages):
        print(
            f"this model was trained for one denoising step, so {steps} may give artifacts: use --steps 1",
            file=sys.stderr,
        )
    if stages and guidance > 1 and not any(stage.caption_dropout for stage in stages):
        print(
            "this model was never trained without a caption, so guidance may give artifacts: use --guidance 1",
            file=sys.stderr,
        )


def generator(
    run: str | None, *, render: bool = True, match_objects: bool = False
) -> Callable[[UInt8[np.ndarray, "H W 3"], str], AnnotatedClip]:
    """A function that generates a clip from an image and a prompt, as `generate` does by default. The model is loaded once."""
    recipe, models = _load_model(run)
    options = {
        "steps": models.config.sampling_steps,
        "guidance": models.config.guidance,
        "render": render,
        "match_objects": match_objects,
    }

    def generate_clip(image: UInt8[np.ndarray, "H W 3"], prompt: str) -> AnnotatedClip:
        with parallel.inference(models.modules, recipe.parallel):
            return sampling.generate(
                models, image, prompt, **stream.size_for(image.shape, recipe.clip_sizes).model_dump(), **options
            )

    return generate_clip


def size_of(run: str | None) -> Size:
    """The first size of the clips that the model generates."""
    return load(TrainRecipe, _folder(run) / "recipe.yaml").clip_sizes[0]


def save_clip(clip: AnnotatedClip, out: str) -> None:
    """Write a generated clip as a shard of its own, which every command can read."""
    members = shards.encode(clip, shards.Store())
    shards.write_shard(f"{out}/shards", f"generated-{clip.id}", [(clip.id, members, shards.index_row(clip))])


def _folder(run: str | None) -> Path:
    return SHIPPED if run is None else hub.model_folder(run)


def _load_model(run: str | None, step: int | None = None) -> tuple[TrainRecipe, parts.Models]:
    """The recipe and the model of a training run, of a published model, or without `run` of the shipped one."""
    folder = _folder(run)
    is_published = (folder / "model.yaml").exists()
    model = folder if is_published else export.folder(folder, step)
    return load(TrainRecipe, folder / "recipe.yaml"), parts.load(model)
