"""Clips that are generated during training, because losses do not show whether generation works."""

import html
import os
import re
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, field

import cv2
import numpy as np
import torch
from jaxtyping import UInt8
from torch import Tensor, nn

from ....shared import files, tables
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.files.paths import AnyPath
from ....shared.labels import visualize
from ....shared.output import record
from ....shared.shards import codecs
from ....shared.video import photo
from ...config import TrainRecipe
from ...config.inputs import registered_conditions
from ...data import reader
from ...data.stream import Stream, size_for
from ...generate import requests
from ...generate.sampling import Requested, generate
from ...models.parts import Models
from ...step import parallel
from ...step.parallel import World

NUM_COLUMNS = 5
NUM_STEPS = 20
"""Denoising steps. Fewer than a good clip takes, but enough to judge by."""

Show = Callable[[AnnotatedClip, str], object]
"""Writes the page of a clip into a folder."""


@dataclass(frozen=True, kw_only=True, eq=False)
class Example:
    """What a clip is generated from."""

    image: UInt8[np.ndarray, "H W 3"]
    prompt: str
    fps: float | None = None
    """The frame rate; None for the model's own."""
    conditions: Requested = field(default_factory=dict)


def examples(recipe: TrainRecipe, root: str, stream: Stream) -> list[Example]:
    """The rows of `validation.prompts`, or the run's first sample. Raises InputError for an image that cannot be read."""
    table = recipe.validation.prompts
    if not table:
        batch = reader.read(stream, root, {"rgb"}, recipe.reading, [0]).batch
        return [Example(image=batch.rgb[0, 0].numpy(), prompt=batch.captions[0], fps=stream.row(stream[0])["fps"])]
    found = []
    for row in tables.rows(table, ("image", "prompt", *registered_conditions())):
        if "image" not in row.cells:
            raise InputError(f"{row.where}: names no image, expected the image that the video starts with")
        image = photo.read(os.path.join(os.path.dirname(table), str(row.cells["image"])))
        size = size_for(image.shape, recipe.clip_sizes)
        conditions = {
            name: requests.read(recipe.model.conditions, name, text, size.frames, size.height, size.width)
            for name, text in requests.texts_of_row(row.cells, table).items()
        }
        found.append(Example(image=image, prompt=str(row.cells.get("prompt", "")), conditions=conditions))
    return found


def write(
    recipe: TrainRecipe,
    of: Sequence[Example],
    models: Models,
    world: World,
    folder: AnyPath,
    step: int,
    show: Show | None,
    stop: threading.Event,
) -> list[tuple[str, AnyPath]]:
    """Generates a clip of each example into `folder`: a PNG, an MP4 and, by `show`, its page. Every rank must call it.

    Once `stop` is set on some rank, no further clip is begun. Returns the prompts and MP4 files, on the first rank. Raises
    OutOfMemoryError on all ranks if a clip does not fit into the memory of one.
    """
    made = []
    for number, example in enumerate(of):
        if any(world.gather(stop.is_set())):
            break
        size = size_for(example.image.shape, recipe.clip_sizes)
        clip = None
        reason = ""
        try:
            with parallel.precision(recipe.parallel, world.device):
                clip = generate(
                    models,
                    example.image,
                    example.prompt,
                    **size.model_dump(),
                    conditions=example.conditions,
                    steps=min(NUM_STEPS, recipe.model.sampling_steps),
                    guidance=recipe.model.guidance,
                    seed=recipe.seed,
                    fps=example.fps,
                )
        except torch.OutOfMemoryError as error:
            reason = str(error)
        if reasons := list(filter(None, world.gather(reason))):
            raise torch.OutOfMemoryError(reasons[0])
        assert clip is not None
        if world.is_first:
            path = folder / (f"{step:08d}-{number}" if recipe.validation.prompts else f"{step:08d}")
            _draw(clip, path)
            made.append((example.prompt, folder / f"{path.name}.mp4"))
            if show is not None:
                show(clip, str(path))
    if world.is_first:
        write_page(folder, of)
    return made


@contextmanager
def exported(trained: Mapping[str, nn.Module], averages: Mapping[str, Tensor]) -> Iterator[None]:
    """Temporarily swaps the trained weights for their averages, which are the ones that would be exported."""

    @torch.no_grad()
    def swap() -> None:
        for name, parameter in nn.ModuleDict(dict(trained)).named_parameters():
            if name in averages:
                kept = parameter.detach().clone()
                parameter.copy_(averages[name])
                averages[name].copy_(kept)

    swap()
    try:
        yield
    finally:
        parallel.recover(trained.values())
        swap()


def write_page(folder: AnyPath, of: Sequence[Example], notes: Sequence[str] = ()) -> None:
    """Writes the page of all clips so far, below the notes: a row for each step, and a column for each prompt."""
    rows = dict[str, list[str]]()
    for path in sorted(folder.glob("*.mp4"), key=str, reverse=True):
        if match := re.match(r"(\d+)", path.name):
            video = f"<video src='{path.name}' controls loop muted></video>"
            page = f"{path.name.removesuffix('.mp4')}/index.html"
            linked = f"<a href='{page}'>in 3-D</a>" if (folder / page).exists() else ""
            rows.setdefault(match[1], []).insert(0, f"<td>{video}<br>{linked}</td>")
    head = "".join(f"<th>{html.escape(example.prompt)}</th>" for example in of)
    body = "".join(f"<tr><th>{int(step)}</th>{''.join(cells)}</tr>" for step, cells in rows.items())
    style = "body { font-family: sans-serif } th { text-align: left; font-weight: normal } video { max-width: 40vw }"
    paragraphs = "".join(f"<p>{html.escape(note)}</p>" for note in notes)
    page = (
        f"<!doctype html><meta charset='utf-8'><title>Clips of {html.escape(folder.parent.name)}</title><style>{style}</style>"
        f"{paragraphs}<table><tr><th>step</th>{head}</tr>{body}</table>"
    )
    files.write_whole(folder / "index.html", page.encode())


def abandon_after(folder: AnyPath, step: int) -> None:
    """Deletes the clips of later steps, and the page that shows them."""
    for path in list(folder.glob("*")):
        is_ours = re.fullmatch(r"\d{8}(-\d+)?(\.mp4|\.png)?", path.name)  # people keep copies under other names
        if is_ours and int(path.name[:8]) > step:
            files.remove(folder / "index.html")
            (_remove_page if path.is_dir() else files.remove)(path)


def _remove_page(folder: AnyPath) -> None:
    """Deletes the page of a clip and its record. Other files in its folder are the user's."""
    files.remove(folder / "index.html")
    files.remove_folder(folder / record.FOLDER)
    files.remove_folder_if_empty(folder)


def _draw(clip: AnnotatedClip, path: AnyPath) -> None:
    """Draws six rows of images as `path`.png, and the six videos side by side as `path`.mp4."""
    videos = draw_labels(clip)
    shown = np.linspace(0, len(clip.rgb) - 1, NUM_COLUMNS).round().astype(int)
    sheet = np.vstack([np.hstack(list(video[shown])) for video in videos])
    files.write_whole(f"{path}.png", cv2.imencode(".png", sheet[..., ::-1])[1].tobytes())
    left, right = np.concatenate(videos[0::2], axis=1), np.concatenate(videos[1::2], axis=1)
    files.write_whole(f"{path}.mp4", codecs.encode_rgb(np.concatenate((left, right), axis=2), clip.fps))


def draw_labels(clip: AnnotatedClip) -> list[UInt8[np.ndarray, "T H W 3"]]:
    """Videos of RGB, depth, flow, points, length of scene flow, and the dynamic mask. Labels of frame pairs repeat the last one."""
    assert clip.depth is not None  # a generated clip has every label
    assert clip.motion is not None
    speed = np.linalg.norm(clip.motion.scene_flow, axis=-1).astype(np.float32)
    largest = max(float(np.percentile(speed, 99)), 1e-6)
    return [
        clip.rgb,
        visualize.depth(clip.depth.z, clip.depth.valid),
        # models without a geometry latent have no flow
        np.zeros_like(clip.rgb) if clip.flow is None else _repeat_last(visualize.flow(clip.flow.forward)),
        visualize.points(clip.pointmap(), clip.depth.valid),
        _repeat_last(visualize.heat(speed, largest)),
        visualize.marked(clip.rgb, clip.motion.dynamic),
    ]


def _repeat_last(pairs: UInt8[np.ndarray, "P H W 3"]) -> UInt8[np.ndarray, "T H W 3"]:
    return np.concatenate((pairs, pairs[-1:]))
