"""What `evaluate model` reads: generated clips or videos, the images that they were made from, and real clips."""

import glob
import logging
from collections.abc import Callable, Collection
from dataclasses import dataclass
from functools import partial
from pathlib import Path

import numpy as np
from jaxtyping import UInt8

from ....shared import files, shards, video
from ....shared.clip import AnnotatedClip
from ....shared.errors import InputError
from ....shared.process import terminal
from ....shared.process.terminal import number
from ....shared.shards.kept import read_kept
from ....shared.shards.selection import check_current, has_selection
from ....shared.video import frame_folder, photo
from ...generate import test_sets

log = logging.getLogger(__name__)


@dataclass(frozen=True)
class ClipReader:
    """A named clip that is loaded only when this object is called.

    `parts` selects what to load from a shard, such as `("rgb",)`. None loads everything.
    """

    name: str
    """The clip's ID, or the name of a video file without its suffix."""
    read: Callable[[Collection[str] | None], AnnotatedClip]

    def __call__(self, parts: Collection[str] | None = None) -> AnnotatedClip:
        return self.read(parts)


def list_clips(folder: str) -> list[ClipReader]:
    """Returns a lazy reader for each clip in a folder's shards or, if it has no shards, for each of its videos.

    Warns about files that are ignored. Raises InputError if there is no clip.
    """
    uris = list(files.list_files(folder))
    videos = [uri for uri in uris if uri.lower().endswith(video.SUFFIXES)]
    if any(uri.endswith(".tar") for uri in uris):
        rows = (row for table in shards.iter_index(folder) for row in table.to_pylist() if row["status"] == "annotated")
        readers = [ClipReader(row["clip_id"], partial(shards.read_clip, shards.folder_of(folder), row)) for row in rows]
        # `generate` writes each of its clips to videos/ too
        left_out = [uri for uri in videos if Path(uri).parent.name != "videos"]
        reason = "beside its shards"
    else:
        readers = list(map(_video_reader, videos, _unique_ids(videos)))
        left_out = sorted(set(uris) - set(videos))
        reason = "without the suffix of a video"

    if not readers:
        raise InputError(f"{folder}: holds no clip, expected what `worldreel generate` writes, or videos")
    if left_out:
        note = f"{folder}: not measured: {number(len(left_out), 'file')} {reason}, such as {left_out[0]}"
        log.warning(terminal.plain(note))
    return readers


def list_unseen(folder: str, seen_ids: Collection[str]) -> list[ClipReader]:
    """Lists a folder's generated clips, without those that were made from the test clips `seen_ids`.

    Raises InputError if no clip is left.
    """
    readers = list_clips(folder)
    unseen = [read for read in readers if name_of(read(())) not in seen_ids] if seen_ids else readers
    if not unseen:
        raise InputError(
            f"{folder}: holds only test clips that one of the compared models was trained on. "
            "Generate clips from videos that none of them has seen."
        )
    if num_seen := len(readers) - len(unseen):
        note = f"{folder}: not measured: {number(num_seen, 'clip')} whose footage one of the models was trained on"
        log.warning(terminal.plain(note))
    return unseen


def list_real(real: str, names: Collection[str], seen_ids: Collection[str] = ()) -> tuple[str, list[ClipReader]]:
    """Chooses the real clips to compare generated ones with. Returns a description of them, and their readers.

    A curated dataset has two test sets, "general" and "complex". The one with more clip IDs among `names`, the names of
    the generated clips, is used ("general" in a tie). If the folder `real` lacks either set, all its clips are used.
    The clips in `seen_ids` are left out of a test set.
    """
    if has_selection(real):
        check_current(real)
    try:
        sets = {name: test_sets.rows(real, name) for name in ("general", "complex")}
    except InputError as error:
        return f"all in {real}, because it has no test set ({error})", list_clips(real)

    name = max(sets, key=lambda name: sum(row["clip_id"] in names for row in sets[name]))
    readers = [
        ClipReader(row["clip_id"], partial(read_kept, real, row))
        for row in sets[name]
        if row["clip_id"] not in seen_ids
    ]
    return f"the {name} test set of {real}", readers


def name_of(clip: AnnotatedClip) -> str:
    """Returns the name by which a generated clip is matched with its input image and its real clip."""
    is_video = clip.source.lower().endswith(video.SUFFIXES) and clip.depth is None
    return clip.provenance.get("generate", {}).get("name") or (Path(clip.source).stem if is_video else clip.id)


def find_image(clip: AnnotatedClip, folder: str | None) -> UInt8[np.ndarray, "H W 3"] | None:
    """Returns the input image from which a clip was generated, or None if it is unknown.

    An image in `folder` that is named like the clip takes precedence over the one stored in the clip. Raises InputError
    if a folder is given and neither exists.
    """
    if folder is None:
        return clip.input_image

    name = name_of(clip)
    for path in sorted(Path(folder).glob(f"{glob.escape(name)}.*")):
        if path.stem == name and path.suffix.lower() in (*frame_folder.SUFFIXES, ".heic"):
            return photo.read(str(path))
    if clip.input_image is None:
        raise InputError(
            f"{folder}: has no image {name}.png or .jpg, "
            f"expected the input image from which the video {name} was generated"
        )
    return clip.input_image


def _unique_ids(videos: list[str]) -> list[str]:
    """Makes clip IDs without dots from the videos' file names, or from their paths if two names are equal."""
    ids = [Path(uri).stem.replace(".", "-") for uri in videos]
    return ids if len(set(ids)) == len(ids) else [uri.replace("%", "%25").replace(".", "%2E") for uri in videos]


def _video_reader(uri: str, clip_id: str) -> ClipReader:
    return ClipReader(Path(uri).stem, lambda _: _read_video(uri, clip_id))


def _read_video(uri: str, clip_id: str) -> AnnotatedClip:
    """Reads a video as a clip. Raises InputError if it is damaged, has one frame, or changes its size."""
    facts = video.scan(video.probe(uri), lambda thumbnail: None)
    if facts.unused:
        raise InputError(f"{uri}: lacks {facts.unused}, expected a whole video; replace it, or remove it")

    frames = [frame for _, frame in video.frames(facts)]
    sizes = dict.fromkeys(f"{frame.shape[1]} x {frame.shape[0]}" for frame in frames)
    if len(frames) < 2 or len(sizes) > 1:
        contents = f"{number(len(frames), 'frame')} of {' and '.join(sizes)}"
        raise InputError(
            f"{uri}: holds {contents}, expected at least 2 frames, all of the same size; "
            "convert the video, or remove it"
        )
    return AnnotatedClip(id=clip_id, rgb=np.stack(frames), fps=facts.fps, source=uri, frames=np.arange(len(frames)))
