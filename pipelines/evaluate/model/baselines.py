"""The two references beside which a model's figures stand: its first frame repeated, and the true clips.

The repeated frame shows which figures a model gets for free. The true clips show what the measures give for a perfect
model, which includes the errors of the annotators that judge it.
"""

from collections.abc import Mapping, Sequence

import numpy as np
import torch
from jaxtyping import UInt8

from ....shared.clip import AnnotatedClip
from ....shared.geometry import metrics
from ....shared.geometry.resize import Resize
from ....shared.process import messages
from ....train.data.sample import resize_rgb

REPEATED = "(repeated first frame)"
TRUE = "(true clips)"
"""The names of the two rows in tables."""

_PSNR_TOLERANCE_DB = 0.05


def repeat_frame(clip: AnnotatedClip, image: UInt8[np.ndarray, "H W 3"]) -> AnnotatedClip:
    """Returns a clip of the same size and frame rate that shows the image in every frame, and has no labels."""
    rgb = _resize(image[None], clip).repeat(len(clip.rgb), 1, 1, 1).numpy()
    return AnnotatedClip(id="repeated", rgb=rgb, fps=clip.fps, source="repeated", frames=np.arange(len(rgb)))


def measure_psnr(clip: AnnotatedClip, true: AnnotatedClip) -> dict[str, float]:
    """Compares each frame after the first with the true frame of the same time, for as long as both clips last."""
    true_frames = np.rint(np.arange(len(clip.rgb)) * true.fps / clip.fps).astype(int)
    is_compared = (true_frames > 0) & (true_frames < len(true.rgb))
    if not is_compared.any():
        return {}
    expected = _resize(true.rgb[true_frames[is_compared]], clip)
    return {"PSNR": metrics.psnr(torch.tensor(clip.rgb[is_compared]), expected)}


def find_defeats(model: Mapping[str, float], repeated: Mapping[str, float]) -> list[str]:
    """Describes each measure by which a model is worse than the repeated first frame.

    Only PSNR and FVD count, because they compare with true videos. A still image wins most other measures by definition.
    """
    defeats = []
    both = model.keys() & repeated.keys()
    if "PSNR" in both and model["PSNR"] < repeated["PSNR"] - _PSNR_TOLERANCE_DB:
        defeats.append(f"PSNR {model['PSNR']:.1f} dB against {repeated['PSNR']:.1f} dB")
    if "FVD" in both and model["FVD"] > repeated["FVD"]:
        defeats.append(f"FVD {model['FVD']:.4g} against {repeated['FVD']:.4g}")
    return defeats


def warn_of_defeats(model: str, defeats: Sequence[str]) -> None:
    """Warns if `find_defeats` found any measure for this model."""
    if defeats:
        messages.warning(
            f"{model} is worse than a repeated first frame, the baseline without any motion ({'; '.join(defeats)}). "
            "Watch its videos before you rely on its other figures."
        )


def _resize(rgb: UInt8[np.ndarray, "T H W 3"], like: AnnotatedClip) -> torch.Tensor:
    return resize_rgb(rgb, Resize.covering((rgb.shape[1], rgb.shape[2]), like.shape[1:]))
