"""`worldreel.read_clips` and `worldreel.label`. Reading needs no torch, so labeling imports what it needs when it is called."""

import functools
import hashlib
import itertools
import logging
import os
import warnings
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from typing import TYPE_CHECKING

import numpy as np

from ...shared import files, shards, video
from ...shared.clip import AnnotatedClip
from ...shared.errors import InputError
from ...shared.process import system
from ...shared.process.clock import Clock
from ...shared.shards.kept import read_kept
from ..curate.kept import ClipFilter, why_none

if TYPE_CHECKING:
    from ..annotate.labeler import Labeler
    from ..recipes import AnnotateRecipe

log = logging.getLogger(__name__)


LABELS = ("rgb", "overlay", "cameras", "depth", "points", "flow", "key_flow", "motion", "tracks")
MIN_FRAMES = 5
MIN_SIDE_PX = 32


def read_clips(
    out: str | os.PathLike[str], *, kept: bool = False, labels: Collection[str] | None = None
) -> Iterator[AnnotatedClip]:
    """The annotated clips of an OUT, of a published dataset or of one shard, one at a time.

    `kept` reads only what `worldreel curate` kept: of a clip that is usable in part, its longest kept stretch. `labels` names
    what to read, such as `["rgb", "cameras"]`; the default is everything. Of a partial copy it reads what is there, after a
    warning. Raises InputError if there are no clips in `out`, or with `kept` if it was not curated.
    """
    out = os.fspath(out)
    if unknown := [name for name in labels or () if name.partition(".")[0] not in LABELS]:
        raise InputError(f"labels has {unknown[0]!r}, expected a list with some of {', '.join(LABELS)}")
    folder = shards.folder_of(out)
    left_out = Counter[str]()
    rows = ClipFilter(kept=kept).rows(out, left_out)
    if (first := next(rows, None)) is None:
        raise InputError(f"{out}: no clip can be read ({why_none(left_out)})")
    return (read_kept(folder, row, labels) for row in itertools.chain([first], rows))


def label(
    source: str | os.PathLike[str] | np.ndarray,
    *,
    fps: float | None = None,
    recipe: str = "auto",
    options: Sequence[str] = (),
) -> list[AnnotatedClip]:
    """Labels a video, a folder of frames or an array of frames in this process, and returns its clips. Nothing is stored.

    A video or folder is cut into clips as `worldreel annotate` cuts it, with a warning for clips that are screened out. An array
    (frames, height, width, 3) of uint8 RGB becomes one clip as it is. `fps` is the frame rate of an array or a folder. `recipe` and
    `options` are `--recipe` and `--set` of the command. The models stay loaded for the next call with the same recipe.
    Raises InputError if the source gives no clip.
    """
    import cv2

    system.check_supported()
    if isinstance(options, str):
        raise InputError(f"options is the text {options!r}, expected a list such as [{options!r}]")
    if fps is not None and not fps > 0:
        raise InputError(f"fps is {fps}, expected a frame rate above 0")
    given = [_clip_of_array(source, float(fps or video.FOLDER_FPS))] if isinstance(source, np.ndarray) else []
    threads = cv2.getNumThreads()
    try:
        config = _recipe(recipe, options)
        clips = given if isinstance(source, np.ndarray) else _clips_of_video(os.fspath(source), fps, config)
        return [_load_labeler(config.model_dump_json())(clip, Clock()) for clip in clips]
    finally:
        cv2.setNumThreads(threads)  # annotators set it for the process, which is the caller's here


def _recipe(name: str, options: Sequence[str]) -> "AnnotateRecipe":
    from .. import recipes

    return recipes.annotate_recipe(_automatic() if name == "auto" else name, [*recipes.without_gpu(name), *options])


@functools.cache
def _automatic() -> "AnnotateRecipe | dict":
    from .. import recipes

    with files.scratch_folder() as new_run:
        recipe, why = recipes.choose_and_fetch(new_run)
    log.info(why)
    return recipe


@functools.lru_cache(maxsize=1)
def _load_labeler(recipe_json: str) -> "Labeler":
    import torch

    from ..annotate.labeler import Labeler
    from ..recipes import AnnotateRecipe

    recipe = AnnotateRecipe.model_validate_json(recipe_json)
    for annotator in recipe.annotators:
        annotator.check()
    return Labeler(recipe, torch.get_num_threads())


def _clip_of_array(rgb: np.ndarray, fps: float) -> AnnotatedClip:
    is_rgb = rgb.dtype == np.uint8 and rgb.ndim == 4 and rgb.shape[3] == 3
    if not is_rgb or len(rgb) < MIN_FRAMES or min(rgb.shape[1:3]) < MIN_SIDE_PX:
        raise InputError(
            f"the array is {rgb.dtype} of shape {rgb.shape}, expected uint8 RGB of shape (frames, height, width, 3) "
            f"with at least {MIN_FRAMES} frames of {MIN_SIDE_PX} pixels a side"
        )
    rgb = np.array(rgb, order="C")
    clip_id = hashlib.blake2b(rgb.data, digest_size=16).hexdigest()
    return AnnotatedClip(id=clip_id, rgb=rgb, fps=fps, source="array", frames=np.arange(len(rgb)))


def _clips_of_video(uri: str, fps: float | None, recipe: "AnnotateRecipe") -> Iterator[AnnotatedClip]:
    from ...annotate.ingest import cut

    uri = files.absolute(uri)  # also without a signature, which messages must not show
    probed = video.probe(uri, decoder=recipe.cut.decoder, folder_fps=float(fps or recipe.cut.folder_fps))
    spans = cut.screen_and_cut(probed, recipe.cut, recipe.screen)
    screened = [f"frames {span.frames[0]} to {span.frames[-1]}: {span.reason}" for span in spans if span.reason]
    if len(screened) == len(spans):
        raise InputError(f"{uri}: gives no clip ({'; '.join(screened[:3])})")
    if left_out := list(filter(None, [*screened, spans[0].video.unused])):
        warnings.warn(f"{uri}: is not labeled in full ({'; '.join(left_out)})", stacklevel=3)
    return (AnnotatedClip.of(cut.load_clip(span, recipe.cut), scores=span.scores) for span in spans if not span.reason)
