"""`worldreel.read_clips`, `worldreel.read_clip` and `worldreel.label`.

Reading needs no torch, so labeling imports what it needs when it is called.
"""

import functools
import hashlib
import itertools
import logging
import os
import threading
import warnings
from collections import Counter
from collections.abc import Collection, Iterator, Sequence
from dataclasses import replace
from typing import TYPE_CHECKING

import numpy as np

from ...shared import files, limits, shards, video
from ...shared.clip import STORED_LABELS, AnnotatedClip
from ...shared.dataset.choice import NOT_KEPT
from ...shared.dataset.folder import DatasetFolder, locate
from ...shared.errors import InputError
from ...shared.process import system, terminal, torch_modes
from ...shared.process.clock import Clock
from ...shared.shards.kept import read_kept
from ..common.clip_filter import SHOWS_HELD_OUT, ClipFilter, describe_left_out
from .folders import Folders, explain_withheld, find_withheld, list_folders
from .splits import Split, check_split

if TYPE_CHECKING:
    from ...annotate.ingest.cut import Span
    from ..annotate.labeler import Labeler
    from ..recipes import AnnotateRecipe

log = logging.getLogger(__name__)


LABELS = ("rgb", "overlay", *STORED_LABELS)
MIN_FRAMES = 5
MIN_SIDE_PX = 32
_labeling = threading.Lock()
"""All calls of `label` share the loaded models, some of which have a state."""


def read_clips(
    out: Folders, *, kept: bool | None = None, split: Split = "all", labels: Collection[str] | None = None
) -> Iterator[AnnotatedClip]:
    """Yields labeled clips one at a time, each as an `AnnotatedClip`.

    * `out` is a dataset folder, a published dataset or one tar file, on a disk or in a bucket. With a list of them,
      footage that one holds out is no training clip of another, and dropped or removed footage is not read.
    * Once the dataset is curated, you get only the clips that `worldreel curate` kept, with unreliable pixels marked as
      not valid. If only some frames of a clip passed the checks, you get the longest range of such frames.
    * `kept=False` gives whole clips, even if their labels failed a check. The clips that `curate` dropped for any other
      reason, such as a review, a filter or a duplicate, are never read. `kept=True` insists on a current curation.
    * `split` is `"train"`, `"validation"`, `"test"` or `"all"`. If the folder is not curated, a clip has the split that
      came with its video, or else `train`.
    * `labels` lists what to read, out of `rgb`, `overlay`, `cameras`, `depth`, `points`, `flow`, `key_flow`,
      `motion` and `tracks`. The default is all of them. Without `rgb`, the frames are black.

    If some shards are missing, the function warns and reads the others. If the dataset has changed since it was
    curated, it warns, and reads the clips that still have the labels which `curate` judged. It raises InputError
    instead if you pass `kept=True` or a `split`, or have curated with a filter on licences or image scores. It
    also does so if no clip is left.
    """
    check_split(split)
    check_label_names(labels)
    folders = list_folders(out)

    left_out = Counter[str]()
    rows_of_folders = []
    for folder, withheld in zip(folders, find_withheld(folders, split)):
        own_rows = _make_filter(folder, kept, split, withheld).rows(folder, left_out)
        rows_of_folders.append(zip(itertools.repeat(shards.folder_of(folder)), own_rows))

    rows = itertools.chain(*rows_of_folders)
    if (first := next(rows, None)) is None:
        for curated in (DatasetFolder(locate(folder)) for folder in folders):
            if curated.was_curated:
                curated.check_current()  # an outdated selection explains it better than the counts
        reasons = describe_left_out(left_out) + _advise(left_out)
        raise InputError(f"{', '.join(folders)}: no clip can be read ({reasons})")

    def read() -> Iterator[AnnotatedClip]:
        for shards_folder, row in itertools.chain([first], rows):
            yield read_kept(shards_folder, row, labels)
        if count := left_out[SHOWS_HELD_OUT]:
            problem = f"left out {terminal.number(count, 'training clip')} with held-out footage"
            log.warning(terminal.plain(f"{', '.join(folders)}: {problem}. `worldreel curate` names such clips."))

    return read()


def read_clip(
    dataset: Folders, clip_id: str, *, kept: bool | None = None, labels: Collection[str] | None = None
) -> AnnotatedClip:
    """Reads one clip as an `AnnotatedClip`, without reading the others.

    `clip_id` is the `id` of a clip or an item. The other arguments are those of `read_clips`. The function raises
    InputError, with the reason, if `read_clips` would not give this clip.
    """
    check_label_names(labels)
    folders = list_folders(dataset)

    reasons = []
    for folder in folders:
        left_out = Counter[str]()
        row = next(_make_filter(folder, kept, "all", {}).rows(folder, left_out, clip_id), None)
        if row is None:
            reasons += [f"was {reason} ({folder}){_advise(left_out)}" for reason in left_out]
            if clip_id in DatasetFolder(locate(folder)).removed_ids:
                reasons.append(f"was removed from {folder}")
        elif withheld := explain_withheld(folder, folders, lambda other_id, _: other_id == clip_id):
            reasons.append(withheld[clip_id])
        else:
            return read_kept(shards.folder_of(folder), row, labels)

    if reasons:
        raise InputError(f"the clip {clip_id} cannot be read, because it {', and '.join(reasons)}")
    raise InputError(
        f"{', '.join(folders)}: has no labeled clip with the ID {clip_id!r}. `worldreel clips` lists the IDs."
    )


def _make_filter(folder: str, kept: bool | None, split: Split, withheld: dict[str, str]) -> ClipFilter:
    """Only `curate` keeps a curated folder's splits apart, so a reader of one split needs a current selection."""
    clip_filter = ClipFilter.of(folder, kept=kept, split=split)
    uses_splits = split != "all"
    return replace(clip_filter, withheld=withheld, uses_splits=uses_splits, accepts_outdated=not (kept or uses_splits))


def _advise(left_out: Counter[str]) -> str:
    return "; pass kept=False to read labels that failed a check" if left_out[NOT_KEPT] else ""


def check_label_names(labels: Collection[str] | None) -> None:
    """Raises InputError if the argument `labels` names something that clips do not have."""
    if unknown := [name for name in labels or () if name.partition(".")[0] not in LABELS]:
        raise InputError(f"the argument labels has {unknown[0]!r}, expected a list with some of {', '.join(LABELS)}")


def label(
    source: str | os.PathLike[str] | np.ndarray,
    *,
    fps: float | None = None,
    recipe: str = "auto",
    options: Sequence[str] = (),
) -> list[AnnotatedClip]:
    """Labels a video in the current process, and returns its clips without writing a dataset folder.

    * `source` is a video file, a folder of frames, or a uint8 RGB array of the shape (frames, height, width, 3). A
      video or folder is cut into clips as by `worldreel annotate`, whereas an array becomes one clip.
    * `fps` is the frame rate of a folder of frames, which requires it, of a raw stream such as a `.h264` file, or of
      an array. Without it, an array gets 24 fps and the score `is_fps_guessed`.
    * `recipe` chooses the labeling methods, like the option `--recipe` of `worldreel annotate`.
    * `options` lists changes to the recipe, such as `["cut.frames=25"]`, like the option `--set`.

    The models stay loaded for the next call with the same recipe, so calls from several threads wait for each other.
    The function warns if it skips a part of the video, and raises InputError if no part is usable.
    """
    import cv2

    from .. import recipes

    system.check_supported()
    if isinstance(options, str):
        raise InputError(f"options is the text {options!r}, expected a list such as [{options!r}]")
    if fps is not None and not fps > 0:
        raise InputError(f"fps is {fps}, expected a frame rate above 0")
    limits.check_number("fps", "folder_fps", fps or 0)
    array_clips = [_clip_from_array(source, fps)] if isinstance(source, np.ndarray) else []

    with _labeling, torch_modes.default_modes():
        threads = cv2.getNumThreads()
        try:
            base = _choose_auto_recipe() if recipe == "auto" else recipe
            config = recipes.annotate_recipe(base, [*recipes.cpu_fallback_overrides(recipe), *options])
            clips = array_clips if isinstance(source, np.ndarray) else _cut_video(os.fspath(source), fps, config)
            return [_load_labeler(config.model_dump_json())(clip, Clock()) for clip in clips]
        finally:
            cv2.setNumThreads(threads)  # annotators set it for the process, which is the caller's here


@functools.cache
def _choose_auto_recipe() -> "AnnotateRecipe | dict":
    """Chooses the labeling methods for `recipe="auto"` and downloads their weights, once per process."""
    from .. import recipes

    with files.scratch_folder() as empty_folder:
        recipe, warning = recipes.choose_auto_recipe(empty_folder)
    if warning:
        log.warning(warning)
    return recipe


@functools.lru_cache(maxsize=1)
def _load_labeler(recipe_json: str) -> "Labeler":
    """Loads the models that label clips. The recipe is passed as JSON, so that it can be the cache key."""
    import torch

    from ..annotate.labeler import Labeler
    from ..recipes import AnnotateRecipe

    recipe = AnnotateRecipe.model_validate_json(recipe_json)
    for annotator in recipe.annotators:
        annotator.check()
    return Labeler(recipe, torch.get_num_threads())


def _clip_from_array(rgb: np.ndarray, fps: float | None) -> AnnotatedClip:
    """Validates an array of RGB frames, and copies it into an unlabeled clip whose ID is a hash of the pixels."""
    from ...annotate.ingest.sampling import GUESSED_RATE

    is_rgb = rgb.dtype == np.uint8 and rgb.ndim == 4 and rgb.shape[3] == 3
    if not is_rgb or len(rgb) < MIN_FRAMES or min(rgb.shape[1:3]) < MIN_SIDE_PX:
        raise InputError(
            f"the array is {rgb.dtype} of shape {rgb.shape}, expected uint8 RGB of shape (frames, height, width, 3) "
            f"with at least {MIN_FRAMES} frames of {MIN_SIDE_PX} pixels a side"
        )

    rgb = np.array(rgb, order="C")
    clip_id = hashlib.blake2b(rgb.data, digest_size=16).hexdigest()
    rate, scores = (float(fps), {}) if fps else (video.FOLDER_FPS, {GUESSED_RATE: 1.0})
    return AnnotatedClip(id=clip_id, rgb=rgb, fps=rate, source="array", frames=np.arange(len(rgb)), scores=scores)


def _cut_video(uri: str, fps: float | None, recipe: "AnnotateRecipe") -> Iterator[AnnotatedClip]:
    """Cuts a video into unlabeled clips, which are decoded one at a time during iteration.

    Warns about frames that end up in no clip, and raises InputError if the video gives no usable clip.
    """
    from ...annotate.ingest import cut
    from ..sources import unstated

    uri = files.absolute(uri)  # also without a signature, which messages must not show
    folder_fps = fps or recipe.cut.folder_fps
    if not folder_fps and unstated.lacks_rate(uri, recipe.cut):
        raise InputError(f"{uri}: these frames state no frame rate. Pass it as `fps`.")
    probed = video.probe(uri, decoder=recipe.cut.decoder, folder_fps=float(folder_fps or recipe.cut.fps), raw_fps=fps)
    spans = cut.screen_and_cut(probed, recipe.cut, recipe.screen, reads_lens=not recipe.horizontal_fov_deg)

    rejections = [f"frames {span.frames[0]} to {span.frames[-1]}: {span.reason}" for span in spans if span.reason]
    if len(rejections) == len(spans):
        raise InputError(f"{uri}: no clip can be cut from this video ({'; '.join(rejections[:3])})")
    left_out = list(filter(None, [*rejections, spans[0].video.unused, *_describe_uncut_footage(spans, recipe)]))
    if left_out:
        warnings.warn(f"{uri}: some frames of this video are not labeled ({'; '.join(left_out)})", stacklevel=3)

    return (AnnotatedClip.of(cut.load_clip(span, recipe.cut), scores=span.scores) for span in spans if not span.reason)


def _describe_uncut_footage(spans: Sequence["Span"], recipe: "AnnotateRecipe") -> Iterator[str]:
    """Yields messages on how many seconds of a video were left out of its clips, and which option caused that."""
    from ...annotate.ingest import sampling

    # A clip takes every n-th frame, so less than one such step after its last frame is no loss.
    leftovers = [(span.scores.get(sampling.LEFTOVER, 0.0), 1 / span.fps) for span in spans]
    leftover_seconds = sum(seconds for seconds, step in leftovers if seconds + sampling.ROUNDING_SECONDS >= step)
    if leftover_seconds:
        keeps_all_leftovers = recipe.cut.rest_mode == "all"
        remedy = "lower cut.min_frames" if keeps_all_leftovers else "set cut.keep_rest=all and a low cut.min_frames"
        yield f"{leftover_seconds:.2f} s are left over at the ends of shots: {remedy}"

    skipped_seconds = sum(span.scores.get(sampling.SKIPPED, 0.0) for span in spans)
    if skipped_seconds:
        yield f"{skipped_seconds:.2f} s are beyond cut.max_clips_per_shot={recipe.cut.max_clips_per_shot}"
