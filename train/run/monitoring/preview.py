"""Writes a contact sheet and a video of each clip that is generated during training, and a page that shows them."""

import html
import re
from collections.abc import Sequence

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


def write_page(folder: AnyPath, prompts: Sequence[str], notes: Sequence[str] = ()) -> None:
    """Writes an index.html that shows all preview videos, with a row for each step and a column for each prompt."""
    rows = dict[int, dict[int, str]]()  # the table cells, by step and prompt number
    for path in folder.glob("*.mp4"):
        if match := re.fullmatch(r"(\d+)(?:-(\d+))?\.mp4", path.name):
            step, prompt_number = int(match[1]), int(match[2] or 0)
            video = f"<video src='{path.name}' controls loop muted></video>"
            page = f"{path.name.removesuffix('.mp4')}/index.html"
            linked = f"<a href='{page}'>in 3-D</a>" if (folder / page).exists() else ""
            rows.setdefault(step, {})[prompt_number] = f"<td>{video}<br>{linked}</td>"

    head = "".join(f"<th>{html.escape(prompt)}</th>" for prompt in prompts)
    body = ""
    for step in sorted(rows, reverse=True):
        cells = "".join(cell for _, cell in sorted(rows[step].items()))
        body += f"<tr><th>{step}</th>{cells}</tr>"

    style = "body { font-family: sans-serif } th { text-align: left; font-weight: normal } video { max-width: 40vw }"
    paragraphs = "".join(f"<p>{html.escape(note)}</p>" for note in notes)
    page = (
        "<!doctype html><meta charset='utf-8'><title>Clips of "
        f"{html.escape(folder.parent.name)}</title><style>{style}</style>"
        f"{paragraphs}<table><tr><th>step</th>{head}</tr>{body}</table>"
    )
    files.write_whole(folder / "index.html", page.encode())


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
