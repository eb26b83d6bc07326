"""Which columns of a list are read, and the numbers in them: scores, the rate of a folder of frames, and the camera."""

import functools
import math
import re
from collections.abc import Mapping
from typing import Any

from ...shared import tables
from ...shared.errors import InputError
from ...shared.geometry.distortion import COEFFICIENTS, Model
from ...shared.shards.index import SCORE

_COEFFICIENTS = COEFFICIENTS["radial_tangential"]
_OTHER_TIME_NAMES = ("{}_s", "{}_sec", "{}_secs", "{}_timestamp", "time_{}", "timestamp_{}", "clip_{}")
_FRAME_NAMES = ("{}_frame", "frame_{}", "{}_frame_idx", "{}_frame_index")
TIMES = {
    "start": ("start", "start_time", "start_seconds"),
    "end": ("end", "end_time", "end_seconds"),
    "start_s": tuple(name.format("start") for name in _OTHER_TIME_NAMES),
    "end_s": tuple(name.format("end") for name in _OTHER_TIME_NAMES),
    "start_ms": ("start_ms", "start_time_ms"),
    "end_ms": ("end_ms", "end_time_ms"),
    "duration": ("duration",),
    "start_frame": (*(name.format("start") for name in _FRAME_NAMES), "first_frame"),
    "end_frame": tuple(name.format("end") for name in _FRAME_NAMES),
    "last_frame": ("last_frame",),
    "num_frames": ("num_frames",),
    "time_pairs": ("timestamp", "timestamps", "time_range", "span", "segment", "segments"),
    "frame_pairs": ("frame_range", "frame_ranges"),
}
"""The columns that select a part of a video."""
MEANINGS = {
    "uri": ("uri", "path", "file_name", "file", "video", "media_path", "video_path", "file_path", "url", "clip_path"),
    "caption": tables.CAPTIONS,
    "licence": ("licence", "license"),
    "dataset": ("dataset",),
    "split": ("split",),
    **{SCORE + name: (name,) for name in ("aesthetic", "clip_score", "text_area")},
    **TIMES,
    "fps": ("fps",),
    "fov": ("horizontal_fov_deg", "horizontal_fov", "hfov", "fov_deg", "fov"),
    **{name: (name,) for name in ("fx", "fy", "cx", "cy", "distortion", *_COEFFICIENTS)},
    "model": ("distortion_model", "camera_model"),
}
"""The accepted column names for each kind of value. If several of one kind hold a value, the first counts."""

_MODELS: dict[str, Model] = {
    **dict.fromkeys(("radialtangential", "radtan", "opencv", "fullopencv", "plumbbob"), "radial_tangential"),
    **dict.fromkeys(("rationalpolynomial", "radial", "simpleradial", "pinhole", "simplepinhole"), "radial_tangential"),
    **dict.fromkeys(("fisheye", "opencvfisheye", "equidistant", "kannalabrandt"), "fisheye"),
}
"""The distortion models, by the names that OpenCV, COLMAP, ROS and Kalibr use."""
_MIN_FOCAL_PX = 16.0
"""The smallest focal length in pixels. A smaller value must be in millimeters, or a fraction of the width."""


@functools.lru_cache(maxsize=1024)
def _look_up(column: str) -> tuple[str, int]:
    """Returns the meaning of a column, and the rank of its name among the names with that meaning."""
    if column.lower().startswith(SCORE):
        return f"{SCORE}{column[len(SCORE) :]}", 0
    written = tables.column_name(column)
    for meaning, spellings in MEANINGS.items():
        for rank, spelling in enumerate(spellings):
            if written == tables.column_name(spelling):
                return meaning, rank
    return "", 0


def meaning_of(column: str) -> str:
    """Returns the kind of value in a column, such as `uri` or `score.NAME`. It is empty if the column is not read."""
    return _look_up(column)[0]


def columns_of(row: tables.Row) -> Mapping[str, str]:
    """Maps each kind of value that a row has to the name of its column."""
    return _choose_columns(tuple(row.cells))


@functools.lru_cache(maxsize=1024)
def _choose_columns(names: tuple[str, ...]) -> dict[str, str]:
    return {meaning_of(name): name for name in sorted(names, key=_look_up, reverse=True) if meaning_of(name)}


def scores(row: tables.Row, columns: Mapping[str, str]) -> dict[str, float]:
    """Reads the scores of other models, by their names."""
    numbers = {
        meaning: row.number(name)
        for meaning, name in columns.items()
        if meaning.startswith(SCORE) and not tables.marks_no_value(row.cells[name])
    }
    return {meaning.removeprefix(SCORE): score for meaning, score in numbers.items() if math.isfinite(score)}


def rate(row: tables.Row, columns: Mapping[str, str]) -> float | None:
    """The frame rate, given as a number or as a fraction such as 30000/1001."""
    if "fps" not in columns:
        return None
    fraction = re.fullmatch(r"(\d{1,18})/([1-9]\d{0,17})", str(row.cells[columns["fps"]]))
    fps = int(fraction[1]) / int(fraction[2]) if fraction else read_number(row, columns["fps"], "fps")
    if fps is not None and fps <= 0:
        raise InputError(f"{row.where}: fps is {fps:g}, expected a frame rate above 0")
    return fps


def camera(row: tables.Row, columns: Mapping[str, str]) -> dict[str, Any]:
    """The fields of `annotate.ingest.video_options.KnownCamera` that the row gives; empty if it gives none."""
    names = (name for name in ("fov", "fx", "fy", "cx", "cy", *_COEFFICIENTS) if name in columns)
    numbers = {name: read_number(row, columns[name], "°|deg|degrees" if name == "fov" else "px") for name in names}
    values: dict[str, Any] = {name: value for name, value in numbers.items() if value is not None}
    if "fx" not in values and "fov" not in values:
        if given := [*values, "distortion"] if "distortion" in columns else [*values]:
            raise InputError(f"{row.where}: gives {', '.join(given)} without a focal length, expected fx or fov too")
        return {}
    model = _model(row, columns)
    coefficients = _coefficients(row, columns, model, {n: values.pop(n) for n in _COEFFICIENTS if n in values})
    widest = 360 if model == "fisheye" else 180
    if not math.pi < values.get("fov", 90) < widest:
        raise InputError(f"{row.where}: fov is {values['fov']:g}, expected degrees between 3.2 and {widest}")
    for name in ("fx", "fy"):
        if values.get(name, math.inf) < _MIN_FOCAL_PX:
            raise InputError(
                f"{row.where}: {name} is {values[name]:g}, expected a value in pixels of the video's frames. "
                "Convert a focal "
                "length in millimeters to pixels, or give `fov` instead."
            )
    return values | ({"model": model, "distortion": coefficients} if coefficients or model == "fisheye" else {})


def _model(row: tables.Row, columns: Mapping[str, str]) -> Model:
    name = str(row.cells[columns["model"]]) if "model" in columns else "opencv"
    if (model := _MODELS.get(tables.column_name(name))) is None:
        raise InputError(f"{row.where}: column {columns['model']} holds {name!r}, expected pinhole, opencv or fisheye")
    return model


def _coefficients(row: tables.Row, columns: Mapping[str, str], model: Model, named: dict[str, float]) -> list[float]:
    """Reads distortion coefficients from the column `distortion` or a column each: in OpenCV's order, without final zeros."""
    names = COEFFICIENTS[model]
    if "distortion" in columns:
        cell = row.cells[columns["distortion"]]
        try:
            values = tables.parse_numbers(re.sub(r"[\[\]()]", " ", str(cell)).strip(), row.decimal_comma)
        except ValueError:
            values = [math.nan]
        if not all(map(math.isfinite, values)) or any(values[len(names) :]):
            raise InputError(f"{row.where}: distortion is {cell!r}, expected the numbers {' '.join(names)} or fewer")
    elif foreign := [name for name, value in named.items() if value and name not in names]:
        raise InputError(
            f"{row.where}: gives {foreign[0]} for a fisheye lens, whose only distortion coefficients are "
            f"{', '.join(names)}"
        )
    else:
        values = [named.get(name, 0.0) for name in names]
    while values and not values[-1]:
        values.pop()
    return values


def read_number(row: tables.Row, column: str, units: str) -> float | None:
    """Parses a number that may be followed by its unit; None for NaN, which marks an empty cell."""
    value = row.cells[column]
    if tables.marks_no_value(value):
        return None
    cell = re.sub(rf"\s*({units})$", "", value) if isinstance(value, str) else value
    number = tables.Row(where=row.where, cells={column: cell}, decimal_comma=row.decimal_comma).number(column)
    if math.isinf(number):
        raise InputError(f"{row.where}: column {column} holds {value!r}, expected a number")
    return None if math.isnan(number) else number
