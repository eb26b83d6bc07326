"""Decides which part of the source's image an export shows, and tells the user what it leaves out.

Clips are usually cropped for labeling. Of all their labels, only the cameras also hold for the rest of the image.
"""

import re
from dataclasses import dataclass
from typing import NamedTuple

import cv2
import numpy as np
from jaxtyping import Float, Float64

from ...shared.errors import InputError
from ...shared.geometry.resize import Resize, Size
from ...shared.process import messages
from ...shared.process.terminal import number
from ...shared.source_map import SourceMap, Window
from .shots.lens import sample_image


@dataclass(frozen=True, kw_only=True)
class SizeChoice:
    """The value of `--size`."""

    pixels: Size | None = None
    """The height and width of the exported frames. By default, the frames keep their resolution."""
    is_stored: bool = False
    """Whether the frames come from the shards, and not from the source video."""
    is_whole: bool = False
    """Whether the frames include the margins that were cropped for labeling."""


def parse_size(text: str, *, allows_whole: bool) -> SizeChoice:
    """Parses `--size`. Raises InputError if it is malformed, or if it is `whole` and the format does not allow that."""
    is_whole = text.partition(":")[0] == "whole"
    if is_whole and not allows_whole:
        raise InputError(
            f"--size {text}: this format needs labels at every pixel, but the cropped margins have none. "
            "Use --format realestate10k, colmap, colmap-pinhole or nerfstudio, "
            "or annotate into a new folder with the `cut.height` that `annotate` suggests for your videos."
        )
    if text in ("source", "stored", "whole"):
        return SizeChoice(is_stored=text == "stored", is_whole=is_whole)

    match = re.fullmatch(r"(\d{2,4})x(\d{2,4})", text.removeprefix("whole:"))
    if match is None or min(int(match[1]), int(match[2])) < 16:
        raise InputError(
            f"--size {text}: expected source, stored, whole, or WIDTHxHEIGHT from 16 to 9999 pixels, "
            "such as 1280x720 or whole:1280x720"
        )
    return SizeChoice(pixels=(int(match[2]), int(match[1])), is_whole=is_whole)


@dataclass(frozen=True, kw_only=True)
class PaddedResize(Resize):
    """Places a clip's labels in frames that show more than the clip does. The labels are 0 in the margins.

    `rgb` takes images that already show the whole `region`.
    """

    region: Window
    """What the resized frames show, in pixels of the stored frames."""

    @property
    def scale(self) -> Float64[np.ndarray, " 2"]:
        return np.divide(self.resized[::-1], self.region[2:])

    def source_coordinates(self) -> tuple[Float64[np.ndarray, " w"], Float64[np.ndarray, " h"]]:
        v, u = (first + np.arange(count) + 0.5 for first, count in zip(self.corner, self.size))
        return u / self.scale[0] + self.region[0], v / self.scale[1] + self.region[1]

    def intrinsics(self, intrinsics: Float[np.ndarray, "*batch 4"]) -> Float64[np.ndarray, "*batch 4"]:
        return super().intrinsics(intrinsics - (0, 0, *self.region[:2]))

    def pixels(self, uv: Float64[np.ndarray, "N 2"]) -> Float64[np.ndarray, "N 2"]:
        return super().pixels(uv - self.region[:2])

    def linear(self, image: np.ndarray) -> np.ndarray:
        uv = np.dstack(np.meshgrid(*self.source_coordinates()))
        return self._clear_margins(sample_image(image, uv, cv2.INTER_LINEAR)[None])[0]

    def nearest_frames(self, maps: np.ndarray) -> np.ndarray:
        u, v = self.source_coordinates()
        rows = maps.take(v.astype(int), axis=1, mode="clip")
        return self._clear_margins(rows.take(u.astype(int), axis=2, mode="clip"))

    def _clear_margins(self, maps: np.ndarray) -> np.ndarray:
        u, v = self.source_coordinates()
        maps[:, (v < 0) | (v >= self.source[0])] = 0
        maps[:, :, (u < 0) | (u >= self.source[1])] = 0
        return maps


def choose_view(size: SizeChoice, stored_size: Size, mapping: SourceMap | None, *, even: bool) -> Resize:
    """Works out how a clip's frames and labels are resized and cropped for an export.

    Args:
        size: The user's choice.
        stored_size: The size of the clip's labels.
        mapping: Where the clip lies in its source video, or None if its frames come from the shards.
        even: Whether to crop the frames to an even width and height, which H.264 video needs.
    """

    def keep_resolution(full_size: Size) -> Resize:
        cropped_size = (full_size[0] // 2 * 2, full_size[1] // 2 * 2) if even else full_size
        return Resize(stored_size, full_size, cropped_size)

    if mapping is not None and size.is_whole:
        whole = mapping.widened()
        view = Resize.covering(whole.full_size, size.pixels) if size.pixels else keep_resolution(whole.full_size)
        return PaddedResize(stored_size, view.resized, view.size, region=mapping.locate(whole.window, stored_size))
    if size.pixels:
        return Resize.covering(stored_size, size.pixels)
    return keep_resolution(mapping.full_size if mapping else stored_size)


class Cropping(NamedTuple):
    """The percentages of the source's image that exported frames leave out, by cause."""

    labeling: int = 0
    aspect_ratio: int = 0
    undistortion: int = 0


def measure_cropping(size: SizeChoice, view: Resize, stored: SourceMap, exported: SourceMap) -> Cropping:
    """Measures what an export leaves out of the source's image.

    `stored` is the mapping of the clip in its shard, and `exported` is that after the export has undistorted the clip.
    """
    if isinstance(view, PaddedResize):
        exported = exported.reframed(view.region, view.source)
        labeling = 0.0
    else:
        labeling = stored.widened().shown_share - stored.shown_share

    top, left = view.corner
    height, width = view.size
    final = exported.reframed((left, top, width, height), view.resized) if size.pixels else exported
    shares = labeling, exported.shown_share - final.shown_share, 1 - exported.shown_share - labeling
    return Cropping(*(max(round(100 * share), 0) for share in shares))


def show_cropping(counts: dict[Cropping, int], size: SizeChoice, *, allows_whole: bool) -> None:
    """Prints how much of the source's image an export leaves out, and the remedies. `counts` are numbers of clips."""
    counts = {cropping: count for cropping, count in counts.items() if any(cropping)}
    if not counts:
        return
    worst = Cropping(*map(max, zip(*counts)))
    up_to = "Up to " if len(counts) > 1 else ""

    remedy = ""
    if size.is_whole:
        remedy = " Only the source video has it, and that could not be read."
    elif allows_whole:
        value = f"whole:{size.pixels[1]}x{size.pixels[0]}" if size.pixels else "whole"
        remedy = f" To keep it, export to a new folder with `--size {value}`."

    # A size with the aspect ratio of the video crops nothing once the first cause is removed.
    size_remedy = "" if worst.labeling else " To keep it, leave out WIDTHxHEIGHT."
    causes = (
        (worst.labeling, f"was cropped for labeling.{remedy}"),
        (worst.aspect_ratio, f"is cropped because --size has another aspect ratio than the frames.{size_remedy}"),
        (worst.undistortion, "is lost at the borders when the lens distortion is removed."),
    )
    causes = [(percent, cause) for percent, cause in causes if percent]

    clips = number(sum(counts.values()), "clip")
    finding = f"The frames of {clips} leave out {up_to.lower()}{max(map(sum, counts))}% of the source's image"
    if len(causes) == 1:
        messages.status(f"{finding}, which {causes[0][1]}")
    else:
        messages.status(" ".join([f"{finding}.", *(f"{up_to}{percent}% {cause}" for percent, cause in causes)]))
