"""The columns of a list that say how to read a video: its time range, the rate of a folder of frames, and its camera."""

import datetime
import math
import re
from collections.abc import Mapping
from typing import Any

from ...shared import tables
from ...shared.errors import InputError
from ...shared.geometry.distortion import COEFFICIENTS, Model

_COEFFICIENTS = COEFFICIENTS["radial_tangential"]
TIMES = {"start": ("start", "start_time", "start_seconds"), "end": ("end", "end_time", "end_seconds")}
MEANINGS = {
    **TIMES,
    "fps": ("fps",),
    "fov": ("horizontal_fov_deg", "horizontal_fov", "hfov", "fov_deg", "fov"),
    **{name: (name,) for name in ("fx", "fy", "cx", "cy", "distortion", *_COEFFICIENTS)},
    "model": ("distortion_model", "camera_model"),
}
"""The accepted column names for each kind of value."""

_MODELS: dict[str, Model] = {
    **dict.fromkeys(("radialtangential", "radtan", "opencv", "fullopencv", "plumbbob"), "radial_tangential"),
    **dict.fromkeys(("rationalpolynomial", "radial", "simpleradial", "pinhole", "simplepinhole"), "radial_tangential"),
    **dict.fromkeys(("fisheye", "opencvfisheye", "equidistant", "kannalabrandt"), "fisheye"),
}
"""The distortion models, by the names that OpenCV, COLMAP, ROS and Kalibr use."""
_CLOCK = re.compile(r"(?:(\d+):)?(\d+):([0-5]?\d(?:[.,]\d+)?)")
_MIN_FOCAL_PX = 16.0
"""The smallest focal length in pixels. A smaller value must be in millimeters, or a fraction of the width."""


def time_range(row: tables.Row, columns: Mapping[str, str]) -> tuple[float, float | None]:
    """Start and end in seconds; the end is None if the row has none. `columns` has the row's column for each meaning."""
    start, end = (_seconds(row, columns[name]) if name in columns else None for name in TIMES)
    start = start or 0.0
    if start < 0 or (end is not None and end <= start):
        found = f"starts at {start:g} s" + ("" if end is None else f" and ends at {end:g} s")
        raise InputError(
            f"{row.where}: the time range {found}, expected 0 <= start < end. Leave `end` empty to use the video "
            "up to its end."
        )
    return start, end


def rate(row: tables.Row, columns: Mapping[str, str]) -> float | None:
    """The frame rate, given as a number or as a fraction such as 30000/1001."""
    if "fps" not in columns:
        return None
    fraction = re.fullmatch(r"(\d+)/([1-9]\d*)", str(row.cells[columns["fps"]]))
    fps = int(fraction[1]) / int(fraction[2]) if fraction else _number(row, columns["fps"], "fps")
    if fps is not None and fps <= 0:
        raise InputError(f"{row.where}: fps is {fps:g}, expected a frame rate above 0")
    return fps


def camera(row: tables.Row, columns: Mapping[str, str]) -> dict[str, Any]:
    """The fields of `annotate.ingest.given.KnownCamera` that the row gives; empty if it gives none."""
    names = (name for name in ("fov", "fx", "fy", "cx", "cy", *_COEFFICIENTS) if name in columns)
    numbers = {name: _number(row, columns[name], "°|deg|degrees" if name == "fov" else "px") for name in names}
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


def _seconds(row: tables.Row, column: str) -> float | None:
    """Parses seconds from a number, or from a time such as 1:02.5 or 00:01:02,500."""
    value = row.cells[column]
    if isinstance(value, datetime.timedelta):
        return value.total_seconds()
    if clock := _CLOCK.fullmatch(str(value).strip()):
        return round(int(clock[1] or 0) * 3600 + int(clock[2]) * 60 + float(clock[3].replace(",", ".")), 6)
    try:
        return _number(row, column, "s|sec")
    except InputError as error:
        raise InputError(str(error).replace("expected a number", "expected seconds or h:mm:ss")) from None


def _number(row: tables.Row, column: str, units: str) -> float | None:
    """Parses a number that may be followed by its unit; None for NaN, which marks an empty cell."""
    value = row.cells[column]
    cell = re.sub(rf"\s*({units})$", "", value) if isinstance(value, str) else value
    number = tables.Row(where=row.where, cells={column: cell}, decimal_comma=row.decimal_comma).number(column)
    if math.isinf(number):
        raise InputError(f"{row.where}: column {column} holds {value!r}, expected a number")
    return None if math.isnan(number) else number
