"""Warns about camera paths that go farther than the cameras that a model was trained on."""

import math
from collections.abc import Sequence
from dataclasses import dataclass

from ...shared.process import messages
from ...shared.process.terminal import number
from ...train.generate.lists import GenerationInput
from ...train.saved.camera_range import Extent
from .generator import ClipGenerator, Image

_TOLERANCE = 1.05
"""A model's range is stored with two significant digits, so a path may exceed it by this factor."""
_NEGLIGIBLE = Extent(move=0.005, turn_deg=0.5)
_MAX_LISTED = 10


@dataclass(frozen=True, kw_only=True)
class RequestedPath:
    """How far the camera path requested for a clip moves and turns, for comparison with the model's training range."""

    name: str | None
    """The name of the clip's row; None for a clip that is not from a list."""
    extent: Extent
    """How far the scaled path goes within one window of the model."""
    scale: float
    has_own_scale: bool
    """Whether the row sets the scale, so that `--camera-scale` does not apply."""


def measure_request(generator: ClipGenerator, item: GenerationInput, image: Image) -> RequestedPath | None:
    """Measures how far the camera path requested for a clip moves and turns. Returns None if there is no path."""
    values = generator.request(image, item.conditions, item.camera_scale).get("camera")
    if values is None or not generator.takes_camera_paths:
        return None
    return RequestedPath(
        name=item.name,
        extent=generator.measure_path(image, values),
        scale=generator.camera_scale if item.camera_scale is None else item.camera_scale,
        has_own_scale=item.camera_scale is not None,
    )


def warn_beyond_range(paths: Sequence[RequestedPath], learned: Extent) -> None:
    """Warns about camera paths that move or turn farther than the cameras that the model was trained on."""
    max_move = _TOLERANCE * learned.move + _NEGLIGIBLE.move
    long_moves = [path for path in paths if path.extent.move > max_move]
    if long_moves:
        _warn_about_moves(long_moves, learned.move)

    max_turn_deg = _TOLERANCE * learned.turn_deg + _NEGLIGIBLE.turn_deg
    wide_turns = [path for path in paths if path.extent.turn_deg > max_turn_deg]
    if wide_turns:
        messages.warning(
            f"The camera turns by up to {max(path.extent.turn_deg for path in wide_turns):.0f}°, but the model was "
            f"trained on turns of up to {learned.turn_deg:g}°, so it may not follow. "
            "Use a shorter part of the path, or spread the path over a longer video with `--frames`.",
            *_shorten([f"{path.name}: turns by {path.extent.turn_deg:.0f}°" for path in wide_turns if path.name]),
        )


def _warn_about_moves(paths: Sequence[RequestedPath], learned: float) -> None:
    """Warns that camera paths move farther than in training, and suggests a `--camera-scale` at which they fit."""
    fitting_scales = [_round_down(path.scale * learned / path.extent.move) for path in paths]
    option = f"`--camera-scale {min(fitting_scales):g}` (in Python, `camera_scale={min(fitting_scales):g}`)"
    rows = [
        f"{path.name}: moves by {path.extent.move:.2g}; a camera_scale of {scale:g} fits"
        for path, scale in zip(paths, fitting_scales)
        if path.name
    ]

    if any(path.has_own_scale for path in paths):
        remedy = "Lower the values in the list's column `camera_scale`:"
    elif rows:
        remedy = f"Generate into a new folder with {option}, or give each row its own value in a column `camera_scale`:"
    else:
        remedy = f"To shorten the path, use {option}."

    messages.warning(
        f"The camera moves by up to {max(path.extent.move for path in paths):.2g} times the distance to the scene, "
        f"but the model was trained on moves of up to {learned:g}, so the video may turn into noise. {remedy}",
        *_shorten(rows),
    )


def _round_down(value: float) -> float:
    """Rounds down to two significant digits."""
    unit = 10.0 ** (math.floor(math.log10(value)) - 1) if value else 1.0
    return math.floor(value / unit) * unit


def _shorten(lines: list[str]) -> list[str]:
    if len(lines) <= _MAX_LISTED or messages.is_verbose():
        return lines
    return [*lines[:_MAX_LISTED], f"and {number(len(lines) - _MAX_LISTED, 'more row')}, which `--verbose` lists"]
