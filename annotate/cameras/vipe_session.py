"""A loaded ViPE. A clip that fails for lack of memory, or in the depth alignment, is tried again with a lighter configuration."""

from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np

from annotate.annotator import FlowModel
from annotate.cameras import degenerate, vipe_artifacts
from annotate.cameras.vipe_artifacts import Artifacts
from annotate.drivers.process import Driver, DriverError
from shared import files
from shared.clip import AnnotatedClip, Cameras, Motion, RawDepth

MAX_FRAMES = 1000
HOST_BYTES_PER_PIXEL = 36
"""ViPE holds a clip about three times as float32 RGB."""

FEWEST_FRAMES = 8
"""ViPE's tracking starts after this many keyframes; the cameras of shorter clips come from its backend alone."""


class Session:
    """Fills cameras and, where they are empty, depth and motion. Holds one driver; another command needs a new process."""

    def __init__(
        self,
        attempts: Sequence[tuple[str, list[str]]],
        environment: dict[str, str],
        timeout_s: float | None,
        clips_per_process: int,
    ) -> None:
        """`attempts`: presets, and the commands that start ViPE with them. A clip that the first cannot do goes to the next."""
        self.attempts, self._environment = attempts, environment
        self._timeout_s, self._clips_per_process = timeout_s, clips_per_process
        self._driver: Driver | None = None
        self._start(attempts[0][1])

    def __call__(self, clip: AnnotatedClip, flow: FlowModel) -> AnnotatedClip:
        if clip.cameras is not None:
            return clip
        _check_size(clip)
        with files.scratch_folder() as scratch:
            folder = Path(scratch)
            preset = self._annotate(clip, folder)
            artifacts = vipe_artifacts.read(folder / "out", clip.id, clip.shape)
        return filled(clip, artifacts, f"vipe-{preset}")

    def close(self) -> None:
        if self._driver is not None:
            self._driver.close()
        self._driver = None

    def _annotate(self, clip: AnnotatedClip, folder: Path) -> str:
        """The preset that worked: the recipe's, or a lighter one after a lack of memory or a failed depth alignment."""
        for preset, command in self.attempts:
            try:
                self._run(clip, folder, command)
                return preset
            except DriverError as error:
                self.close()  # a process is of no use after a CUDA failure
                if error.kind == "weights":  # no fault of this clip
                    raise DriverError(
                        error.kind, f"{error}: put them under cameras.weights_dir (torch/ and hf/)"
                    ) from None
                if error.kind not in ("oom", "RuntimeError") or command == self.attempts[-1][1]:
                    raise DriverError(error.kind, f"{clip.id}: {error}") from None
        raise AssertionError("the last attempt returns or raises")

    def _run(self, clip: AnnotatedClip, folder: Path, command: list[str]) -> None:
        driver = self._driver
        if driver is None or command != self._command or driver.served >= self._clips_per_process:
            driver = self._start(command)
        driver.run(clip, folder, self._timeout_s)

    def _start(self, command: list[str]) -> Driver:
        self.close()
        try:
            self._driver, self._command = Driver(command, self._environment), command
        except FileNotFoundError:
            raise ValueError(f"cameras.python: no such program {command[0]!r}, expected ViPE's Python") from None
        return self._driver


def filled(clip: AnnotatedClip, artifacts: Artifacts, source: str) -> AnnotatedClip:
    """The clip with ViPE's labels. Its masks are of things that *can* move; `annotate.motion.options` decides which of them do."""
    cameras = Cameras(
        world_from_cam=artifacts.world_from_cam,
        intrinsics=artifacts.intrinsics,
        metric=False,  # near-metric is not metric
        source=source,
        degenerate=",".join(quality_flags(artifacts)) or None,
        focal_source="network",
    )
    slots: dict[str, Any] = {"cameras": cameras}
    if artifacts.z is not None and clip.depth is None:
        slots["depth"] = RawDepth(
            z=artifacts.z, valid=artifacts.z > 0, metric=False, in_unit_of_cameras=True, source=source
        )
    if artifacts.instances is not None and clip.motion is None:
        nothing = np.zeros(clip.shape, bool)
        slots["motion"] = Motion.of_masks(nothing, source, instances=artifacts.instances, sky=artifacts.sky)
    return clip.with_(**slots)


def quality_flags(artifacts: Artifacts) -> list[str]:
    """Why the cameras may be wrong. ViPE does not say, so these are the tests of `flow_ba`, as far as its depth allows them."""
    flags = []
    if len(artifacts.world_from_cam) < FEWEST_FRAMES or (
        artifacts.z is not None and parallax_px(artifacts) < degenerate.LEAST_SPREAD_PX
    ):
        flags.append("low_parallax")
    focal_of_long_side = artifacts.intrinsics[:, 0] / (2 * artifacts.intrinsics[:, 2:].max(1))
    if focal_of_long_side.min() < 0.5 or focal_of_long_side.max() > 2:
        flags.append("focal_weak")
    return flags


def parallax_px(artifacts: Artifacts) -> float:
    """How unevenly translation moves the pixels of the middle frame, towards the first or the last frame, whichever is more.

    The 90th minus the 10th percentile, in pixels at a long side of 320; 0 where no depth is known.
    """
    assert artifacts.z is not None
    middle, height, width = len(artifacts.z) // 2, *artifacts.z.shape[1:]
    step = max(1, max(height, width) // 40)
    z = artifacts.z[middle, ::step, ::step].astype(np.float64)
    v, u = np.mgrid[0:height:step, 0:width:step] + 0.5
    focal, center = artifacts.intrinsics[middle, :2], artifacts.intrinsics[middle, 2:]
    known = z > 0
    if not known.any():
        return 0.0
    ray = np.append((np.stack((u, v), -1)[known] - center) / focal, np.ones((known.sum(), 1)), 1)
    spreads = []
    for other in (0, -1):
        other_from_middle = np.linalg.inv(artifacts.world_from_cam[other]) @ artifacts.world_from_cam[middle]
        rotated = ray @ other_from_middle[:3, :3].T
        moved = rotated + other_from_middle[:3, 3] / z[known][:, None]
        parallax = focal * (moved[:, :2] / moved[:, 2:].clip(0.05) - rotated[:, :2] / rotated[:, 2:].clip(0.05))
        spreads.append(np.subtract(*np.percentile(np.linalg.norm(parallax, axis=1), (90, 10))))
    return float(max(spreads)) * 320 / max(height, width)


def _check_size(clip: AnnotatedClip) -> None:
    """Raises ValueError for clips that ViPE cannot take, before it sees them."""
    frames, height, width = clip.shape
    if not 3 <= frames <= MAX_FRAMES:
        raise ValueError(f"{clip.id}: {frames} frames, ViPE takes 3 to {MAX_FRAMES}")
    if height % 2 or width % 2:
        raise ValueError(f"{clip.id}: {width}x{height}, ViPE takes even sides only")
    needed, free = clip.rgb.size // 3 * HOST_BYTES_PER_PIXEL, _free_bytes()
    if needed > free:
        raise ValueError(f"{clip.id}: ViPE would need {needed / 2**30:.1f} GiB of memory, {free / 2**30:.1f} are free")


def _free_bytes() -> int:
    lines = Path("/proc/meminfo").read_text().splitlines()  # ViPE runs on Linux only
    return next(int(line.split()[1]) * 1024 for line in lines if line.startswith("MemAvailable:"))
