"""`worldreel train`, `worldreel generate` and `worldreel cache-text`."""

import sys
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal

import numpy as np
from jaxtyping import UInt8

import train as train_package
from pipelines.engine.cluster import ranks as ray_ranks
from pipelines.engine.progress import number
from pipelines.export import viewer
from pipelines.export.publish import hub
from pipelines.train import rooms
from shared import shards
from shared.clip import AnnotatedClip
from shared.config import load
from shared.errors import InputError
from shared.process import terminal
from train import bases, loop
from train.bases import snapshot
from train.checkpoint import export
from train.config import Generator, Joint, Size, TrainRecipe
from train.data import prompts, stream
from train.data.clips import Selection
from train.generate import windows
from train.generate.sampling import Sampler
from train.generate.sampling import generate as make
from train.models import latents, parts
from train.preflight import dry_run
from train.step import parallel

SHIPPED = Path(train_package.__file__).parent / "weights" / "rooms"
"""The small model that ships with worldreel. It was trained on synthetic rooms only: see its README.md."""
PAPER_BASE_BYTES = 21_400_000_000
"""The size that is shown for a base model before it is downloaded."""
STOPPED = 143
"""The exit status that shells give a program that SIGTERM ended."""


def train(out: str, run: str, recipe: TrainRecipe, *, address: str | None = None, ranks: int | None = None) -> None:
    """Train on the selection of the annotated run `out`, into the folder `run`; continue if it was trained before.

    `out` may be `rooms:3000`: these synthetic rooms are rendered into `run`/data first. `address` is a Ray cluster to train on;
    without it, `ranks` processes of this machine are used. If a signal stops the run, it saves a checkpoint and exits with a status
    other than 0.
    """
    out = rooms.prepare_data(out, Path(run), recipe.sizes[0])
    if address is None and ranks is None:
        outcome = loop.train(recipe, out, run, show=viewer.show)
    else:
        outcome = ray_ranks.train(recipe, out, run, address=address, ranks=ranks)
    print(outcome.message)
    if not outcome.finished:
        raise SystemExit(STOPPED)


def plan(out: str, run: str, recipe: TrainRecipe, ranks: int) -> str:
    """What `train` would read and take, without rendering rooms."""
    table = rooms.planned(out, Path(run), recipe.sizes[0])
    root = out if table is not None else rooms.prepare_data(out, Path(run), recipe.sizes[0])
    return dry_run.report(recipe, root, run, ranks, table)


def base_model(recipe: TrainRecipe, fetched: bool = False) -> list[dict[str, Any]]:
    """The row of `worldreel weights` for the base model, which is downloaded if `fetched`. Random weights have no row."""
    base = recipe.model.base
    if base in (*bases.FREE, bases.ROOMS):
        return []
    try:
        path = snapshot.fetch(base, local_files_only=not fetched)
    except OSError as error:
        if fetched:
            raise InputError(f"{base}: could not be downloaded ({str(error).splitlines()[0]})") from None
        path = None
    files = [file for pattern in snapshot.PATTERNS for file in path.glob(pattern)] if path else []
    return [
        {
            "option": "`train`: model.base",
            "name": base.rpartition("/")[2],
            "source": base,
            "file": ", ".join(dict.fromkeys(file.parent.name for file in files)) or "its networks and tokenizer",
            "revision": None,
            "megabytes": round((sum(file.stat().st_size for file in files) or PAPER_BASE_BYTES) / 1e6, 1),
            "licence": "see its page on the hub",
            "path": str(path) if path else None,
            "place": "the hub's cache: `worldreel weights fetch --training`, or the first `worldreel train`",
        }
    ]


def generate(
    run: str | None,
    out: str,
    image: UInt8[np.ndarray, "H W 3"],
    prompt: str,
    *,
    then: Sequence[str] = (),
    step: int | None = None,
    seed: int = 0,
    steps: int | None = None,
    guidance: float | None = None,
    method: Literal["ddim", "dpm"] = "ddim",
    frames: int | None = None,
    overlap: int | None = None,
    gate_scene_flow: bool = True,
    render: bool = True,
    fps: float | None = None,
) -> None:
    """Generate a clip and write it as a shard in `out`/shards and as a page in `out`/look. Without `run` the shipped model is used.

    `step` names a checkpoint of the run; by default it is the finished model, or the newest checkpoint.
    `steps`, `guidance` and `fps` default to the model's own. If there are more `frames` than the model makes at once, they are
    generated window after window (experimental); the drift between windows is printed, and saved in the clip's scores. The prompts
    `then` belong to the windows after the first; without `frames` they say how many there are.
    """
    recipe, models = _load_model(run, step)
    size = stream.size_for(image.shape, recipe.clip_sizes)
    steps = models.config.sampling_steps if steps is None else steps
    guidance = models.config.guidance if guidance is None else guidance
    _warn_about_sampling(recipe, steps, guidance)
    if overlap is None:
        # a single step starts from noise alone: it sees one frame, not how objects moved before
        overlap = 1 if steps == 1 else min(9, size.frames - 4)
    num_windows = 1 + len(then) if frames is None else windows.count(frames, size.frames, overlap)
    if num_windows <= len(then):
        raise InputError(
            f"{frames} frames are {num_windows} windows, too few for {1 + len(then)} prompts: leave out --frames"
        )
    with parallel.inference(models.modules, recipe.parallel):
        clip, drifts = windows.generate_long(
            models,
            image,
            [prompt, *then],
            num_windows=num_windows,
            overlap=overlap,
            frames=size.frames,
            height=size.height,
            width=size.width,
            sampler=Sampler(
                method=method,
                steps=steps,
                guidance=guidance,
                seed=seed,
                gate_scene_flow=gate_scene_flow,
                render=render,
                fps=fps,
            ),
        )
    for seam, drift in enumerate(drifts, 1):
        measures = ", ".join(f"{name} {value:.3g}" for name, value in vars(drift).items())
        print(f"seam {seam} (experimental): {measures}")
    if frames is not None and frames < len(clip.rgb):
        clip = replace(windows.shortened(clip, frames), id=f"{clip.id}-{frames}")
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


def generator(run: str | None, *, render: bool = True) -> Callable[[UInt8[np.ndarray, "H W 3"], str], AnnotatedClip]:
    """A function that generates a clip from an image and a prompt, as `generate` does by default. The model is loaded once."""
    recipe, models = _load_model(run)
    options = {"steps": models.config.sampling_steps, "guidance": models.config.guidance, "render": render}

    def generate_clip(image: UInt8[np.ndarray, "H W 3"], prompt: str) -> AnnotatedClip:
        with parallel.inference(models.modules, recipe.parallel):
            return make(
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


def cache_text(out: str, folder: str, recipe: TrainRecipe) -> None:
    """Write the text embedding of every prompt that training with this recipe can draw, and of the empty prompt."""
    selection = Selection(out, shards_elsewhere=True)  # no shard is read
    options = {"partial_clips": recipe.partial_clips, "motion_words": recipe.motion_words > 0}
    captions = sorted(prompts.of_selection(selection, **options))
    latents.cache_text(parts.text_encoder(recipe.model), captions, Path(folder))
    print(
        f"{number(len(captions), 'caption')} in {folder}; train with --set model.text.kind=cached --set model.text.folder={folder}"
    )


def _folder(run: str | None) -> Path:
    return SHIPPED if run is None else hub.model_folder(run)


def _load_model(run: str | None, step: int | None = None) -> tuple[TrainRecipe, parts.Models]:
    """The recipe and the model of a training run, of a published model, or without `run` of the shipped one."""
    folder = _folder(run)
    is_published = (folder / "model.yaml").exists()
    model = folder if is_published else export.folder(folder, step)
    return load(TrainRecipe, folder / "recipe.yaml"), parts.load(model)
