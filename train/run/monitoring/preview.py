"""Writes a contact sheet and a video of each clip that is generated during training, and a page that shows them."""

import html
import json
import re
from collections.abc import Collection, Mapping, Sequence
from dataclasses import asdict, dataclass

import numpy as np
from jaxtyping import UInt8

from ....shared import files
from ....shared.clip import AnnotatedClip
from ....shared.files.paths import AnyPath
from ....shared.labels import visualize
from ....shared.output import record
from ....shared.shards import codecs
from . import sheet

NUM_COLUMNS = 5
_CAPTIONS = ".captions.json"
"""The file that holds the `Caption` of each video. The table of prompts may be edited, so it cannot tell them later."""


@dataclass(frozen=True, kw_only=True)
class Caption:
    """What the page says about one preview video."""

    prompt: str
    warning: str = ""
    """Which networks were still untrained at the video's step."""


_UNKNOWN = Caption(prompt="(prompt not recorded)")
"""The caption of a video that an earlier release wrote."""


def add_caption(path: AnyPath, caption: Caption) -> None:
    """Records the caption of the video that `write` has saved for `path`."""
    _write_captions(path.parent, _read_captions(path.parent) | {path.name: caption})


def _read_captions(folder: AnyPath) -> dict[str, Caption]:
    path = folder / _CAPTIONS
    stored = json.loads(path.read_bytes()) if path.exists() else {}
    return {name: Caption(**caption) for name, caption in stored.items()}


def _write_captions(folder: AnyPath, captions: Mapping[str, Caption]) -> None:
    stored = {name: asdict(caption) for name, caption in captions.items()}
    files.write_whole(folder / _CAPTIONS, json.dumps(stored, indent=1).encode())


def write_page(folder: AnyPath, notes: Sequence[str] = ()) -> None:
    """Writes an index.html that shows all preview videos, with a row for each step and a column for each prompt.

    A new header begins wherever the prompts differ from those of the row above.
    """
    names_by_step = dict[int, dict[int, str]]()
    for path in folder.glob("*.mp4"):
        if match := re.fullmatch(r"(\d+)(?:-(\d+))?\.mp4", path.name):
            number = -1 if match[2] is None else int(match[2])
            names_by_step.setdefault(int(match[1]), {})[number] = path.name.removesuffix(".mp4")

    captions = _read_captions(folder)
    body = ""
    previous_head = None
    for step in sorted(names_by_step, reverse=True):
        names = [name for _, name in sorted(names_by_step[step].items())]
        head = "".join(f"<th>{html.escape(captions.get(name, _UNKNOWN).prompt)}</th>" for name in names)
        if head != previous_head:
            body += f"<tr><th>step</th>{head}</tr>"
        previous_head = head
        cells = "".join(_render_cell(folder, name, captions.get(name, _UNKNOWN)) for name in names)
        body += f"<tr><th>{step}</th>{cells}</tr>"

    style = "body { font-family: sans-serif } th { text-align: left; font-weight: normal } video { max-width: 40vw }"
    paragraphs = "".join(f"<p>{html.escape(note)}</p>" for note in notes)
    page = (
        "<!doctype html><meta charset='utf-8'><title>Clips of "
        f"{html.escape(folder.parent.name)}</title><style>{style}</style>"
        f"{paragraphs}<table>{body}</table>"
    )
    files.write_whole(folder / "index.html", page.encode())


def _render_cell(folder: AnyPath, name: str, caption: Caption) -> str:
    video = f"<video src='{name}.mp4' controls loop muted></video>"
    page = f"{name}/index.html"
    link = f"<a href='{page}'>in 3-D</a>" if (folder / page).exists() else ""
    warning = f"<p>{html.escape(caption.warning)}</p>" if caption.warning else ""
    return f"<td>{video}<br>{link}{warning}</td>"


def abandon_after(folder: AnyPath, step: int) -> None:
    """Deletes the previews of the training steps after `step`, and the HTML page that lists them."""
    for path in list(folder.glob("*")):
        is_preview = re.fullmatch(r"\d{8}(-\d+)?(\.mp4|\.png)?", path.name)  # people keep copies under other names
        if not is_preview or int(path.name[:8]) <= step:
            continue

        files.remove(folder / "index.html")
        if path.is_dir():
            _remove_page(path)
        else:
            files.remove(path)

    if captions := _read_captions(folder):
        _write_captions(folder, {name: caption for name, caption in captions.items() if int(name[:8]) <= step})


def delete(folder: AnyPath, names: Collection[str]) -> None:
    """Deletes the videos, 3-D pages and captions of these previews, and takes them off the page that lists them."""
    for name in names:
        files.remove(folder / f"{name}.mp4")
        _remove_page(folder / name)
    _write_captions(folder, {name: caption for name, caption in _read_captions(folder).items() if name not in names})
    write_page(folder)


def _remove_page(folder: AnyPath) -> None:
    """Deletes a preview's 3-D page and its folder's metadata. Other files in the folder are the user's, and stay."""
    files.remove(folder / "index.html")
    files.remove_folder(folder / record.FOLDER)
    files.remove_folder_if_empty(folder)


def write(clip: AnnotatedClip, path: AnyPath) -> None:
    """Saves a generated clip and its labels as the contact sheet `path`.png, and as the video grid `path`.mp4."""
    videos = draw_labels(clip)
    frame_indices = np.linspace(0, len(clip.rgb) - 1, NUM_COLUMNS).round().astype(int)
    sheet.write(path.parent / f"{path.name}.png", [np.hstack(list(video[frame_indices])) for video in videos])

    left = np.concatenate(videos[0::2], axis=1)
    right = np.concatenate(videos[1::2], axis=1)
    files.write_whole(f"{path}.mp4", codecs.encode_rgb(np.concatenate((left, right), axis=2), clip.fps))


def draw_labels(clip: AnnotatedClip) -> list[UInt8[np.ndarray, "T H W 3"]]:
    """Renders a clip as six videos: RGB, depth, optical flow, points, scene flow magnitude and motion mask.

    Both flows have one frame fewer than the clip, so their last frame is repeated.
    """
    assert clip.depth is not None  # a generated clip has every label
    assert clip.motion is not None
    speed = np.linalg.norm(clip.motion.scene_flow, axis=-1).astype(np.float32)
    max_speed = max(float(np.percentile(speed, 99)), 1e-6)
    return [
        clip.rgb,
        visualize.depth(clip.depth.z, clip.depth.valid),
        # models without a geometry latent have no flow
        np.zeros_like(clip.rgb) if clip.flow is None else _repeat_last(visualize.flow(clip.flow.forward)),
        visualize.points(clip.pointmap(), clip.depth.valid),
        _repeat_last(visualize.heat(speed, max_speed)),
        visualize.marked(clip.rgb, clip.motion.dynamic),
    ]


def _repeat_last(pairs: UInt8[np.ndarray, "P H W 3"]) -> UInt8[np.ndarray, "T H W 3"]:
    return np.concatenate((pairs, pairs[-1:]))
