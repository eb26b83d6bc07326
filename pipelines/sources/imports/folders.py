"""Lists the videos of the sources `vipe:FOLDER` and `npz:FOLDER`."""

import itertools
import os
from collections.abc import Collection, Iterator

from ....shared import files, label_files
from ....shared.errors import NotFound
from ....shared.files import stamps
from ....shared.files.npz import open_npz
from ....shared.files.read_errors import left_to_worker
from ....shared.label_files.npz_formats import read_export_caption
from ....shared.output import record
from ....shared.video import SUFFIXES as VIDEO_SUFFIXES
from .. import sidecars
from ..entry import Entry
from ..left_out import MAX_ABSENT_NAMED, LeftOut
from .options import LabelFolder, VipeFolder

_MAX_FAILED_VIDEOS = 100
"""This many absent videos fail. Further ones are left out, because a partly downloaded dataset lacks most videos."""
_OPENED_AT_ONCE = 256
_VIDEOS_ADVICE = "if the videos are in another folder, add `--set source.videos=FOLDER`"
_NO_VIDEO = f"ViPE's poses exist, but this video does not; {_VIDEOS_ADVICE}"
_NO_POSES = "no file in ViPE's folder pose/ belongs to this video"
_OTHER_NPZ = "not a result of MegaSaM, Depth Anything 3 or `worldreel export`, by the names of its arrays"
_VIPE_NPZ = "a file of ViPE, which has no frames; pass its output folder as vipe:FOLDER"
_SUPERSEDED = "the same tool wrote a more complete result for this video, which is used instead"


def list_videos(options: LabelFolder, root: str, left_out: LeftOut) -> Iterator[Entry]:
    """Yields an entry for each video in a tool's output folder, and adds what it does not use to `left_out`."""
    if not isinstance(options, VipeFolder):
        return _list_npz(root, left_out)
    video_folder = options.videos or files.join(root, "rgb")
    return sidecars.apply(_list_vipe(root, video_folder, left_out), video_folder, left_out)


def _list_vipe(root: str, video_folder: str, left_out: LeftOut) -> Iterator[sidecars.WithSidecars]:
    """Lists the videos for which the tool ViPE has saved camera poses in `root`, so that these can be imported.

    Yields each video with the paths of its caption and metadata files, without opening any file. Skipped videos, such
    as those without poses, are reported to `left_out`.
    """
    pose_folder = files.join(root, "pose")
    has_video_folder = files.is_folder(video_folder)
    if not files.is_folder(pose_folder):
        raise NotFound(f"{pose_folder}: no such folder, expected ViPE's results as {VipeFolder.about.layout}")
    if not has_video_folder:
        raise NotFound(f"{video_folder}: no such folder; {_VIDEOS_ADVICE}")

    names = [name.removesuffix(".npz") for name in files.list_folder(pose_folder) if name.endswith(".npz")]
    unused_files = files.list_stamps(video_folder)
    suffixes = (*VIDEO_SUFFIXES, *map(str.upper, VIDEO_SUFFIXES), "/")  # ViPE also takes folders of frames

    num_absent = 0
    for name in names:
        video_name = next((name + suffix for suffix in suffixes if name + suffix in unused_files), f"{name}.mp4")
        video = files.join(video_folder, video_name.rstrip("/"))
        stamp = unused_files.pop(video_name, stamps.ABSENT)

        # The first missing videos are yielded anyway, so that they fail visibly. Further ones are skipped.
        if stamp == stamps.ABSENT:
            num_absent += 1
            if num_absent > _MAX_FAILED_VIDEOS:
                if num_absent <= MAX_ABSENT_NAMED:
                    left_out.add(video, _NO_VIDEO)
                continue

        entry = Entry(uri=video, stamp=stamp, dataset_name="vipe", label_file=f"{pose_folder}/{name}.npz")
        sidecar_names = [name + suffix for suffix in sidecars.SUFFIXES if name + suffix in unused_files]
        yield entry, [files.join(video_folder, sidecar_name) for sidecar_name in sidecar_names]

    if num_absent > MAX_ABSENT_NAMED:
        left_out.add_unnamed(num_absent - MAX_ABSENT_NAMED, _NO_VIDEO)
    for name in unused_files:
        if name.lower().endswith(VIDEO_SUFFIXES):
            left_out.add(files.join(video_folder, name), _NO_POSES)


def _list_npz(root: str, left_out: LeftOut) -> Iterator[Entry]:
    """Lists the npz results of MegaSaM, Depth Anything 3 or `worldreel export` below `root`, each as one video.

    An intermediate result is skipped if the complete result exists too. A damaged file is listed, so that it later
    fails with its cause.
    """
    stamp_by_uri = dict(files.list_stamped(root, (".npz",), _without_record, left_out.add))
    superseded = [uri for uri in stamp_by_uri if any(better in stamp_by_uri for better in _superseding_uris(uri))]
    for uri in superseded:
        left_out.add(uri, _SUPERSEDED)
        del stamp_by_uri[uri]

    uris = iter(stamp_by_uri)
    while group := list(itertools.islice(uris, _OPENED_AT_ONCE)):
        for uri, (caption, reason) in zip(group, files.for_each(_inspect_npz, group)):
            if reason:
                left_out.add(uri, reason)
            else:
                yield Entry(uri=uri, stamp=stamp_by_uri[uri], caption=caption, dataset_name="npz", label_file=uri)


def _without_record(folder: str, names: Collection[str]) -> list[str]:
    """Drops the hidden record of an export folder, which is not worth a warning."""
    return [name for name in names if name.rstrip("/") != record.FOLDER]


def _superseding_uris(uri: str) -> list[str]:
    """Returns the paths at which a more complete version of this npz file may exist.

    MegaSaM's final result supersedes its `_droid.npz`, and Depth Anything 3's `npz` supersedes its `mini_npz`, which
    has no frames.
    """
    folder, name = os.path.split(uri)
    parent, folder_name = os.path.split(folder)
    if name.endswith("_droid.npz"):
        final_name = name.removesuffix("_droid.npz") + "_sgd_cvd_hr.npz"
        return [f"{folder}/{final_name}", f"{parent}/outputs_cvd/{final_name}"]
    if folder_name == "mini_npz":
        return [f"{parent}/npz/{name}"]
    return []


def _inspect_npz(uri: str) -> tuple[str, str]:
    """Identifies the format of an npz file, and returns `(caption, reason to skip it)`. Both may be empty."""
    with left_to_worker():
        file_format = label_files.npz_format(uri)
        if file_format != "worldreel":
            return "", {None: _OTHER_NPZ, "vipe": _VIPE_NPZ}.get(file_format, "")
        with open_npz(uri) as arrays:
            return read_export_caption(arrays), ""
    return "", ""
