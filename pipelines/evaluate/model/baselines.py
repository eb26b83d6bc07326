"""The two baselines that a video model is compared with: the repeated first frame, and the true clips.

The repeated frame shows which figures a model gets for free. The true clips show what the measures give for a perfect
model, which includes the errors of the annotators that judge it.
"""

from collections.abc import Mapping, Sequence

import numpy as np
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
    rgb = _resize(image[None], clip).repeat(len(clip.rgb), axis=0)
    return AnnotatedClip(id="repeated", rgb=rgb, fps=clip.fps, source="repeated", frames=np.arange(len(rgb)))


def measure_psnr(clip: AnnotatedClip, true: AnnotatedClip) -> dict[str, float]:
    """Computes the PSNR of a generated clip against the real one, with frames matched by time and without the first."""
    true_frames = np.rint(np.arange(len(clip.rgb)) * true.fps / clip.fps).astype(int)
    is_compared = (true_frames > 0) & (true_frames < len(true.rgb))
    if not is_compared.any():
        return {}
    expected = _resize(true.rgb[true_frames[is_compared]], clip)
    return {"PSNR": metrics.psnr(clip.rgb[is_compared], expected)}


def describe_worse_metrics(model: Mapping[str, float], repeated: Mapping[str, float]) -> list[str]:
    """Lists, as text, the metrics on which a model is worse than the baseline that repeats the first frame.

    Only PSNR and FVD count, because they compare with real videos. A still image wins most other metrics by definition.
    """
    descriptions = []
    shared_metrics = model.keys() & repeated.keys()
    if "PSNR" in shared_metrics and model["PSNR"] < repeated["PSNR"] - _PSNR_TOLERANCE_DB:
        descriptions.append(f"PSNR {model['PSNR']:.1f} dB against {repeated['PSNR']:.1f} dB")
    if "FVD" in shared_metrics and model["FVD"] > repeated["FVD"]:
        descriptions.append(f"FVD {model['FVD']:.4g} against {repeated['FVD']:.4g}")
    return descriptions


def warn_if_worse_than_baseline(model: str, worse_metrics: Sequence[str]) -> None:
    """Warns that the model is worse than a repeated first frame, if `worse_metrics` is not empty."""
    if worse_metrics:
        messages.warning(
            f"{model} is worse than a repeated first frame, the baseline without any motion "
            f"({'; '.join(worse_metrics)}). Watch its videos before you rely on its other figures."
        )


def _resize(rgb: UInt8[np.ndarray, "T H W 3"], like: AnnotatedClip) -> UInt8[np.ndarray, "T h w 3"]:
    return resize_rgb(rgb, Resize.covering((rgb.shape[1], rgb.shape[2]), like.shape[1:])).numpy()
