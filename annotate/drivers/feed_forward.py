"""What the scripts of the feed-forward models share: the device, the input frames, and the conversion of the output."""

import contextlib
import inspect
import os
import sys
import time
from pathlib import Path

import numpy as np

MIN_ODDS = 1 / 9
"""The odds below which Pi3X's authors discard a pixel. Lower odds are not told apart."""
MAX_SIGMA = 0.3
"""The relative standard deviation at `MIN_ODDS`, which halves a pixel's training weight.

Above it, `curate` would exclude the depth. A model's doubt is not enough for that, because such models tend to doubt
whatever moves or is far away.
"""
SCENE_FLOW_SPANS = {"scene_flow": 1, "key_scene_flow": 4}
"""The number of frames over which each array measures the displacement."""
SPEED_TEST_S = 0.2
"""For how long matrix products of each size are timed."""


def choose_weights(default: str) -> str:
    """Returns the weights that the script's command line names, or else the default."""
    return sys.argv[1] if len(sys.argv) > 1 else default


def choose_device() -> str:
    """Returns "cuda" if worldreel has reserved a GPU for the model, and "cpu" if it has not."""
    import torch

    available = "cuda" if torch.cuda.is_available() else "cpu"
    device = os.environ.get("WORLDREEL_DEVICE", available)  # a container may not pass the variable on
    if device == "cuda" and available == "cpu":
        raise RuntimeError(
            f"a GPU is reserved for the model, but the torch of {sys.executable} finds no GPU. "
            "Install torch with CUDA in that environment, or set the model's option gpus=0."
        )

    # Models choose their precision by this call. On a CPU, older versions of torch raise an error. On older GPUs, torch
    # answers yes, although attention in bfloat16 stores its whole matrix there.
    has_bfloat16 = device == "cuda" and torch.cuda.get_device_capability()[0] >= 8
    torch.cuda.is_bf16_supported = lambda *args, **kwargs: has_bfloat16
    return device


def mixed_precision(device: str):
    """Returns a context in which a GPU computes with 16 bits. That is bfloat16 only if flash attention supports it."""
    import torch

    if device != "cuda":
        return contextlib.nullcontext()
    return torch.autocast("cuda", torch.bfloat16 if torch.cuda.is_bf16_supported() else torch.half)


def measure_speed(loaded: tuple) -> "dict[str, float]":
    """Returns the size of a loaded model and the peak speed of its device, from which worldreel forecasts its time.

    The peak is that of the fastest of many matrix products. A small product fits between the turns of other processes,
    and a large one keeps a whole device busy.
    """
    model, device, *_ = loaded
    sides = (2048, 8192) if device == "cuda" else (256, 1024)
    return {
        "peak_flop_per_s": max(2 * side**3 / _time_product(side, device) for side in sides),
        "num_parameters": sum(parameter.numel() for parameter in model.parameters()),
    }


def _time_product(side: int, device: str) -> float:
    """Returns the shortest time in which the device has multiplied two square matrices, in seconds."""
    import torch

    matrix = torch.rand(side, side, device=device, dtype=torch.half if device == "cuda" else torch.float)
    durations: list[float] = []
    while len(durations) < 4 or sum(durations[1:]) < SPEED_TEST_S:  # the first product also starts the libraries
        start_time = time.perf_counter()
        (matrix @ matrix)[0, 0].item()  # reading a value waits for the GPU
        durations.append(time.perf_counter() - start_time)
    return min(durations)


def has_step(source, span: int, num_frames: int):
    """Tells whether the scene flow over `span` frames has a step from frame `source`, or from each of several."""
    return (source % span == 0) & (source + span < num_frames)


def keep_supported(function, **options) -> dict:
    """Returns those of the options that the installed version of a model's function accepts."""
    parameters = inspect.signature(function).parameters
    return {name: value for name, value in options.items() if name in parameters}


def list_frames(request: dict) -> "list[str]":
    return sorted(map(str, Path(request["image_dir"]).glob("*.png")))


def read_frames(
    request: dict, *, patch_px: int, long_side_px: int = 0, num_pixels: int = 0
) -> "tuple[np.ndarray, np.ndarray | None]":
    """Reads a request's frames, and resizes them to about `long_side_px`, or else to about `num_pixels`.

    Each side is stretched to a multiple of `patch_px`, so that nothing has to be cropped.

    Returns the RGB frames (T h w 3), and the user's calibration as a 3 x 3 matrix in their pixels, if there is one.
    """
    from PIL import Image

    paths = list_frames(request)
    with Image.open(paths[0]) as image:
        size = np.array(image.size)
    scale = long_side_px / size.max() if long_side_px else np.sqrt(num_pixels / size.prod())
    width, height = (round_grid(size * scale / patch_px) * patch_px).tolist()
    frames = np.stack([np.array(Image.open(path).resize((width, height), Image.Resampling.LANCZOS)) for path in paths])

    if request.get("intrinsics") is None:
        return frames, None
    fx, fy, cx, cy = np.tile((width, height) / size, 2) * request["intrinsics"]
    return frames, np.array(((fx, 0, cx), (0, fy, cy), (0, 0, 1)), np.float32)


def round_grid(size: np.ndarray) -> np.ndarray:
    """Rounds a width and a height to whole patches so that their ratio changes little: models expect square pixels."""
    shortest = max(int(size.min()), 1)
    grids = [np.round(size / size.min() * short_side).astype(int) for short_side in (shortest, shortest + 1)]
    return min(grids, key=lambda grid: abs(grid.max() / grid.min() - size.max() / size.min()))


def to_tensor(frames: np.ndarray, device: str):
    """Converts RGB frames to a tensor of the shape T 3 h w, with values from 0 to 1."""
    import torch

    return torch.from_numpy(frames).to(device).permute(0, 3, 1, 2).contiguous() / 255


def to_array(batch) -> np.ndarray:
    """Converts a tensor with a batch size of 1 to an array without the batch axis."""
    return batch[0].float().cpu().numpy()


def complete_poses(poses: np.ndarray) -> np.ndarray:
    """Adds the last row to pose matrices (T 3 4)."""
    square = np.tile(np.eye(4), (len(poses), 1, 1))
    square[:, :3] = poses[:, :3]
    return square


def invert_poses(cam_from_world: np.ndarray) -> np.ndarray:
    """Converts world-to-camera matrices (T 3 4) to camera-to-world matrices (T 4 4)."""
    return np.linalg.inv(complete_poses(cam_from_world))


def unpack_intrinsics(matrices: np.ndarray) -> np.ndarray:
    """Returns fx, fy, cx and cy of each 3 x 3 matrix."""
    return matrices[:, (0, 1, 0, 1), (0, 1, 2, 2)]


def estimate_sigma(odds: np.ndarray, sky: "np.ndarray | None" = None) -> np.ndarray:
    """Converts a model's confidence to a relative standard deviation of its depth.

    `odds` is the exponential of the logits of the model's confidence head. Most models add 1 to it, and call the sum
    their confidence.

    A confidence ranks the pixels of a clip, but its level is not calibrated. If the median odds are below 1, all odds
    are therefore taken relative to that median. Whether a whole clip is wrong is left to worldreel's geometric checks.
    """
    odds = np.fmax(odds, MIN_ODDS)
    surface_odds = odds if sky is None or sky.all() else odds[~sky]
    relative_odds = odds / min(float(np.median(surface_odds)), 1.0)
    return MAX_SIGMA * MIN_ODDS / relative_odds


def save_labels(request: dict, **arrays) -> None:
    """Writes the arrays that are not None to the request's `labels.npz`."""
    present = {name: array for name, array in arrays.items() if array is not None}
    np.savez(Path(request["out"]) / "labels.npz", **present)
