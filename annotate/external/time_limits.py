"""The time limit of an external model, and whether the expensive scripts can meet it on their device.

The forecast is a lower bound: it divides the fewest operations that a clip can take by the device's peak speed. A
model that is refused can therefore not finish, but one that is accepted may still exceed its limit.
"""

import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any

import numpy as np

from ...shared.clip import SCENE_FLOW_STRIDES
from ...shared.errors import InputError
from ..drivers import feed_forward, sparse_maps

BASE_SECONDS = 120.0
GPU_FRAME_SECONDS = 2.0
CPU_FRAME_SECONDS = 30.0
"""What each frame adds to a clip's default time limit. A clip of 49 frames stays within `fleet.clip_timeout_s`."""

_PATCH_PX = 14
_LONG_SIDE_PX = 504
_MIN_PARAMETERS = 1e9
"""The published weights of both models are larger than this. The cost of smaller ones is unknown."""
_RESERVE = 3
"""A suggested time limit is this multiple of the forecast, because no network reaches the peak speed."""


@dataclass(frozen=True, kw_only=True)
class Workload:
    """The clips that a run will label, and the time that it allows for all stages of one clip."""

    frames: int
    size: tuple[int, int]
    clip_timeout_s: float


def default_timeout_s(frames: int, *, has_gpu: bool) -> float:
    return BASE_SECONDS + frames * (GPU_FRAME_SECONDS if has_gpu else CPU_FRAME_SECONDS)


def _count_encoder(frames: int, patches: int) -> float:
    """Counts the operations of Depth Anything 3's giant encoder. Of its 40 layers, 14 attend to all frames."""
    tokens = frames * patches
    return tokens * (2.26e9 + 4 * 1536 * (14 * tokens + 26 * patches))


def _count_steps(frames: int) -> int:
    return sum((frames - 1) // stride for stride in SCENE_FLOW_STRIDES.values())


def _count_4rc(frames: int, patches: int) -> float:
    """Counts 4RC's operations. The figures for a patch are those of torch's `FlopCounterMode`."""
    decoded_frames = frames - 1 + _count_steps(frames)  # each source frame is decoded along with its targets
    return _count_encoder(frames, patches) + patches * (0.3e9 * frames + 2.2e9 * decoded_frames)


def _count_arrow(frames: int, patches: int) -> float:
    """Counts ARROW's operations for a clip without edges. Its decoder has 8 layers of 1280 channels."""
    queries_per_map = patches * (_PATCH_PX / (2 * sparse_maps.CELL_PX)) ** 2
    pose_queries = 2 * frames * 32**2
    queries = (frames + _count_steps(frames)) * queries_per_map + pose_queries
    return _count_encoder(frames, patches) + queries * 8 * (4 * 1280 * frames * patches + 20 * 1280**2)


COSTS: dict[str, Callable[[int, int], float]] = {"run_4rc": _count_4rc, "run_arrow": _count_arrow}
"""The floating-point operations of a script, for a number of frames and of patches in each frame."""


def count_operations(script: str, frames: int, size: tuple[int, int]) -> float:
    """Returns the fewest floating-point operations that a script needs for a clip of this length and frame size."""
    grid = feed_forward.round_grid(np.array(size) * _LONG_SIDE_PX / max(size) / _PATCH_PX)
    return COSTS[script](frames, int(grid.prod()))


def check(
    script: str, speed: Mapping[str, Any], workload: Workload, *, key: str, timeout_s: float | None, has_gpu: bool
) -> None:
    """Raises InputError with the remedies if a script cannot label a clip within the time limits.

    Args:
        speed: What `feed_forward.measure_speed` found in the script's process.
        key: The model's section in the recipe, such as "depth".
        timeout_s: The option of that section.
    """
    if speed["num_parameters"] < _MIN_PARAMETERS:
        return

    needed_s = count_operations(script, workload.frames, workload.size) / speed["peak_flop_per_s"]
    own_limit_s = timeout_s or default_timeout_s(workload.frames, has_gpu=has_gpu)
    limits = {f"{key}.timeout_s": own_limit_s, "fleet.clip_timeout_s": workload.clip_timeout_s}
    option, limit_s = min(limits.items(), key=lambda limit: limit[1])
    if needed_s <= limit_s:
        return

    suggested_s = 100 * math.ceil(_RESERVE * needed_s / 100)
    longer_limits = " ".join(f"--set {name}={suggested_s}" for name, seconds in limits.items() if seconds < suggested_s)
    other_device = "Use a faster GPU" if has_gpu else f"Run it on a GPU with `--set {key}.gpus=1 --redo`"
    raise InputError(
        f"{script.removeprefix('run_')}.py needs at least {needed_s:,.0f} s for a clip of {workload.frames} frames on "
        f"this {'GPU' if has_gpu else 'CPU'}, but {option} allows {limit_s:,.0f} s. "
        f"{other_device}, or allow more time with `{longer_limits}`. "
        "Shorter clips are also faster: lower cut.frames, and add `--redo`."
    )
