"""Builds a clip's HTML page, which opens from disk and shows its 3-D scene, label videos and curation result."""

import base64
import zlib
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

import jinja2
import numpy as np
from jinja2.utils import htmlsafe_json_dumps
from markupsafe import Markup

from ...shared import privacy
from ...shared.clip import AnnotatedClip
from ...shared.process import terminal
from ...shared.scale import ScaleSource, describe_unit, source_of_row
from ...shared.shards import codecs
from ...shared.shards.row_types import SelectionRow
from ..config import CurateRecipe
from ..verdicts.explain import (
    ExplainedScore,
    explain_checks,
    list_reasons,
    name_instance,
    object_words,
    plain_reasons,
    usability_rows,
    verdict_of,
)
from .panels import Video, WeightedClip, mosaic
from .scene import Scene, build_scene
from .strips import SCENE_FLOW_COLORS

LARGEST_PANEL = 640
"""The longer side of a label's panel, in pixels."""


class PieceLink(NamedTuple):
    """A link in the viewer's timeline of a video. It leads to the page of the frames `first_frame` to `last_frame`."""

    clip_id: str
    file: str
    first_frame: int
    last_frame: int


def _strip_control_characters(value: Any) -> Any:
    """Removes control characters from text, such as those that reverse the writing direction. Line breaks stay."""
    return "\n".join(map(terminal.plain, value.split("\n"))) if type(value) is str else value


def camera_phrase(word: str) -> str:
    """Words a camera motion tag plainly: "moves right" for `truck_right`, which would read as a vehicle."""
    motion, _, direction = word.partition("_")
    if motion == "dolly":
        return "moves forward" if direction == "in" else "moves backward"
    verb = "move" if motion in ("truck", "pedestal") else motion
    return f"{verb}s {direction}" if direction else word


pages = jinja2.Environment(
    loader=jinja2.PackageLoader("worldreel.curate", "report"),
    autoescape=True,
    finalize=_strip_control_characters,
    trim_blocks=True,
    lstrip_blocks=True,
)
"""The templates of all pages. Values that are put into them stay text."""
pages.filters["camera_phrase"] = camera_phrase


def page(
    row: Mapping[str, Any],
    selected: SelectionRow | None,
    recipe: CurateRecipe,
    scripts: Sequence[str],
    names: Sequence[str] = ("",),
    back: str | None = None,
    scale_source: ScaleSource | None = None,
    pieces: Sequence[PieceLink] = (),
    notes: Sequence[str] = (),
    reviews: Mapping[str, Any] | None = None,
) -> str:
    """Renders the HTML page that shows a clip in 3-D, with its scores and its curation result.

    Args:
        row: The clip's row of the index.
        selected: Its row of the selection, if there is one.
        recipe: The thresholds to show beside the scores.
        scripts: Script elements that hold the clip's encoded labels, or link to them. Two show two clips side by side.
        names: The captions that tell those two clips apart.
        back: The address of the report that the page belongs to.
        scale_source: Where the unit comes from. Give it if the row lacks the clip's scores.
        pieces: Links to the pages of the video's segments, which are shown as a timeline if there are several.
        notes: Lines to show below the title.
        reviews: The result of `reviews.for_page`, which gives a page in report/clips the buttons for marks.
    """
    notes = privacy.anonymize(notes, known=[row["source"]])
    row = privacy.anonymize(dict(row))
    selected = privacy.anonymize(selected)

    checks = [
        {
            "title": check.name.replace("_", " "),
            "about": " ".join(check.about.split()),
            "scores": [_format_score(score) for score in check.scores if score.value is not None],
        }
        for check in explain_checks(row, recipe)
    ]
    label_rows = [*(usability_rows(selected) if selected else []), *_label_table(row, scale_source)]
    verdict = None
    if selected:
        verdict = {
            "outcome": selected["outcome"],
            "text": verdict_of(selected).capitalize(),
            "reasons": plain_reasons(list_reasons(selected)),
        }

    return pages.get_template("clip.html").render(
        title=(
            f"{row['source'].rpartition('/')[2] or row['clip_id']}, frames {row['first_frame']} to {row['last_frame']}"
        ),
        verdict=verdict,
        names=names,
        back=back,
        clip_id=row["clip_id"],
        pieces=pieces,
        notes=notes,
        reviews=reviews,
        scene_flow_colors=SCENE_FLOW_COLORS,
        tables=[{"title": "Clip", "rows": _clip_table(row)}, {"title": "Labels", "rows": label_rows}],
        checks=[check for check in checks if check["scores"]],
        scripts=[Markup(script) for script in scripts],
    )


def encode_for_viewer(weighted: WeightedClip, panels: Mapping[str, Video], *, is_alone: bool = True) -> str:
    """Encodes a clip's panels and 3-D scene for the HTML viewer, as JavaScript that is safe in a script tag."""
    clip = weighted.clip
    _, height, width = clip.shape
    columns = 2 if is_alone and width > height else 3  # beside the 3-D view, the panels should form about a square
    video = mosaic(list(panels.values()), columns, LARGEST_PANEL)
    scene = build_scene(clip, with_motion=not weighted.lacks_object_motion)
    data = {
        "frames": len(clip.rgb),
        "fps": clip.fps,
        "width": width,
        "height": height,
        "panels": list(panels),
        "columns": columns,
        "note": _describe_missing_geometry(clip, scene),
        "video": base64.b64encode(codecs.encode_rgb(video, clip.fps, crf=24)).decode(),
        "scene": _serialize_scene(clip, scene) if scene else None,
    }
    return f"CLIPS.push({htmlsafe_json_dumps(data)});"


def _serialize_scene(clip: AnnotatedClip, scene: Scene) -> dict[str, Any]:
    """Converts a clip's 3-D scene and cameras into the JSON data that the HTML viewer draws."""
    assert clip.cameras is not None
    _, height, width = clip.shape
    poses = clip.cameras.world_from_cam
    fx, fy = clip.cameras.intrinsics[:, :2].mean(0)
    return {
        "vertices": _pack(scene.vertices),
        "triangles": _pack(scene.triangles),
        "layers": [vars(layer) for layer in scene.layers],
        "names": {layer.instance: _name_instance(clip, layer.instance) for layer in scene.layers if layer.instance},
        "low": scene.low.tolist(),
        "step": scene.step,
        "distance": scene.distance,
        "up": None if scene.up is None else scene.up.tolist(),
        # the center, then the axes: right, down, forward
        "poses": np.concatenate((poses[:, None, :3, 3], poses[:, :3, :3].transpose(0, 2, 1)), axis=1).round(6).tolist(),
        "focal": [2 * fx / width, 2 * fy / height],
    }


def _name_instance(clip: AnnotatedClip, instance_id: int) -> str:
    assert clip.motion is not None
    return _strip_control_characters(name_instance(instance_id, dict(enumerate(clip.motion.classes, 1))))


def _pack(rows: np.ndarray) -> str:
    """Compresses rows of 12 bytes, column by column and as differences, because neighboring rows are alike."""
    columns = np.frombuffer(rows.tobytes(), np.uint8).reshape(-1, 12).T
    differences = np.diff(columns, prepend=np.uint8(0))
    return base64.b64encode(zlib.compress(differences.tobytes(), 4)).decode()


def _describe_missing_geometry(clip: AnnotatedClip, scene: Scene | None) -> str:
    """Returns the viewer's note on why a clip has no 3-D view, or on which parts of the view are not labels."""
    if scene is None:
        missing = "cameras" if clip.cameras is None else "pixel with depth"
        flags = clip.cameras.degenerate if clip.cameras else None
        cause = f" ({_format_flags(flags)})" if flags else ""
        return f"No 3-D view: this clip has no {missing}{cause}. Only its videos are shown."

    note = "Dotted areas were not seen by the camera, or have no depth."
    if any(layer.name == "guess" for layer in scene.layers):
        note += " Hatched objects have no depth. They are drawn on the ground below them, so their distance is a guess."
    return note


def _clip_table(row: Mapping[str, Any]) -> list[tuple[str, str]]:
    """Returns the names and values in the metadata table of a clip's HTML page, without empty entries."""
    rows = [
        ("source", row["source"]),
        ("frames", f"{row['num_frames']} at {row['fps']:g} fps, {row['width']} × {row['height']}"),
        ("caption", row["caption"]),
        ("caption by", row.get("caption_source")),
        ("camera motion", ", ".join(map(camera_phrase, row.get("camera_motion") or ()))),
        ("object motion", ", ".join(object_words(row.get("object_motion") or ()))),
        ("licence", row["licence"] or "unknown"),
        ("ID", row["clip_id"]),
    ]
    return [(name, value) for name, value in rows if value]


def _label_table(row: Mapping[str, Any], scale_source: ScaleSource | None) -> list[tuple[str, str]]:
    rows = [(slot.replace("_", " "), source) for slot, source in dict(row["annotators"] or {}).items()]
    if row["degenerate"]:
        rows.append(("camera flags", _format_flags(row["degenerate"])))
    if row["metric"] is not None:
        rows.append(("unit", describe_unit(scale_source or source_of_row(row))))
    return [*rows, ("licences", ", ".join(row["annotator_licences"] or ()) or "unknown")]


def _format_flags(flags: str) -> str:
    return flags.replace("_", " ").replace(",", ", ")


def _format_score(score: ExplainedScore) -> dict[str, Any]:
    units = {"px": " px", "deg": " °", "rad": " rad"}
    unit = units.get(score.name.rpartition("_")[2], "")
    return {**vars(score), "value": f"{score.value:.3g}{unit}", "outcome": score.outcome or ""}
