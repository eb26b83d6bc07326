"""Trains the dynamic mask U-Net on a CPU: `python -m tests.benchmarks.motion_unet.train_motion_unet FOLDER`.

Scenes are rendered into FOLDER, 3 MB each; existing ones are reused. The result is FOLDER/unet.safetensors.
"""

import io
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import av
import cv2
import numpy as np
import torch
import typer
from jaxtyping import Float, Int8, UInt8
from numpy.random import Generator
from rich.progress import track
from safetensors.torch import save_file
from scipy.spatial.transform import Rotation
from torch import Tensor
from torch.nn import functional as F

from tests.benchmarks.motion_unet import playground
from worldreel.annotate.flow.dis import Dis
from worldreel.annotate.flow.grid import resized_flow
from worldreel.annotate.motion import cues
from worldreel.annotate.motion.unet import SHIPPED, MotionUNet
from worldreel.shared import files
from worldreel.shared.clip import Cameras, Flow

GRID = (playground.HEIGHT // 2, playground.WIDTH // 2)
CROP = (80, 96)
BATCH = 8
LEARNING_RATE = 4e-3
FULLY_DYNAMIC = 100
"""The int8 label of a grid point whose pixels are all dynamic."""


def main(folder: Path, worlds: int = 1800, steps: int = 24_000) -> None:
    """Renders the missing scenes, then trains from random weights."""
    paths = [rendered(folder, number) for number in track(range(worlds), "rendering")]
    weights = trained([np.load(path, mmap_mode="r") for path in paths], steps).half().state_dict()
    save_file({name: value.contiguous() for name, value in weights.items()}, folder / SHIPPED.name)


def rendered(folder: Path, number: int) -> Path:
    """Returns the file with the examples of a scene, and renders it if it is missing."""
    path = folder / f"{number:06d}.npy"
    if not path.exists():
        files.write_whole(path, lambda file: np.save(file, examples(number)))
    return path


def examples(number: int) -> Int8[np.ndarray, "N C h w"]:
    """Renders a scene, and returns the U-Net's input channels for five frames, with the target mask appended."""
    rng = np.random.default_rng(number)
    film = playground.film(rng, [int(rng.integers(2)), 4, 6, 8, 10])
    rgb = _as_filmed(rng, film.rgb)

    pairs = np.arange(len(rgb) - 1)[:, None] + np.arange(2)
    flow_model = Dis().load()
    flow = Flow(
        forward=flow_model(rgb, pairs).flow, backward=flow_model(rgb, pairs[:, ::-1]).flow, source=flow_model.source
    )
    motion_cues = cues.MotionCues(rgb, _as_estimated(rng, film.cameras), resized_flow(flow, GRID))

    target_masks = {
        t: cv2.resize(mask, GRID[::-1], interpolation=cv2.INTER_AREA) * FULLY_DYNAMIC for t, mask in film.moves.items()
    }
    return np.stack(
        [
            np.concatenate((motion_cues.compute([t])[0], mask[None].round().astype(np.int8)))
            for t, mask in target_masks.items()
        ]
    )


def _as_filmed(rng: Generator, rgb: UInt8[np.ndarray, "T H W 3"]) -> UInt8[np.ndarray, "T H W 3"]:
    """Makes rendered frames look real, with a tone curve, blur, exposure changes, shadows, noise and compression."""
    blur = rng.choice([0.2, 0.2, 0.2, 0.5, 1.1])
    noise = rng.choice([0, 0, 1, 2, 4])
    gains = rng.uniform(0.7, 1.5) * np.exp(rng.normal(0, rng.choice([0, 0, 0.015]), len(rgb)).cumsum())
    light = np.exp(rng.normal(0, rng.choice([0, 0, 0.005, 0.02]), (len(rgb), 5, 7)).cumsum(0)) * gains[:, None, None]
    tones = (255 * np.linspace(0, 1, 256) ** rng.uniform(0.7, 1.5)).astype(np.float32)
    desaturation = rng.choice([0, 0.4, 0.8])

    frames = []
    for frame, gain_map in zip(tones[rgb], light.astype(np.float32)):
        frame = cv2.GaussianBlur(
            cv2.transform(frame, (1 - desaturation) * np.eye(3) + desaturation / 3),
            (0, 0),
            blur * rng.uniform(0.8, 1.2),
        )
        frame *= cv2.resize(gain_map, frame.shape[1::-1], interpolation=cv2.INTER_CUBIC)[..., None]
        frames.append(frame + rng.normal(0, noise, (*frame.shape[:2], 1)).astype(np.float32))
    return compressed(np.clip(frames, 0, 255).astype(np.uint8), int(rng.integers(12, 31)))


def compressed(rgb: UInt8[np.ndarray, "T H W 3"], crf: int) -> UInt8[np.ndarray, "T H W 3"]:
    """Compresses and decodes frames with H.264.

    Without `cpu-independent`, x264 is not deterministic on CPUs with AVX-512.
    """
    buffer = io.BytesIO()
    with av.open(buffer, "w", format="mp4") as out:
        stream: Any = out.add_stream("libx264", rate=8, options={"crf": str(crf), "x264-params": "cpu-independent=1"})
        stream.codec_context.height, stream.codec_context.width = rgb.shape[1:3]
        stream.codec_context.pix_fmt = "yuv420p"
        for frame in rgb:
            out.mux(stream.encode(av.VideoFrame.from_ndarray(np.ascontiguousarray(frame), format="rgb24")))
        out.mux(stream.encode())
    buffer.seek(0)
    with av.open(buffer, "r") as back:
        return np.stack([frame.to_ndarray(format="rgb24") for frame in back.decode(video=0)])


def _as_estimated(rng: Generator, cameras: Cameras) -> Cameras:
    """Adds errors to true poses and focal lengths, so that they resemble estimated cameras.

    Some errors are large, so that the network learns not to mark the whole scene as dynamic because of bad cameras.
    """
    error = rng.choice([0.1, 0.2, 0.5, 1, 2, 7])
    path = cameras.world_from_cam.copy()
    drift = rng.normal(0, 1.5e-4 * error, (len(path), 3)).cumsum(0)
    path[:, :3, :3] = path[:, :3, :3] @ Rotation.from_rotvec(drift).as_matrix()
    path[:, :3, 3] += rng.normal(0, 0.002 * error * np.ptp(path[:, :3, 3]), (len(path), 3))
    if np.ptp(path[:, :3, 3]) < rng.uniform(0, 0.1):  # a short translation is mistaken for a rotation
        aside = np.cross((0, 0, 1), path[:, :3, 3]) / 5
        path[:, :3, :3] = Rotation.from_rotvec(aside).as_matrix() @ path[:, :3, :3]
        path[:, :3, 3] = 0
    zoom = np.exp(rng.normal(0, 0.004 * error))
    return replace(cameras, world_from_cam=path, intrinsics=cameras.intrinsics * (zoom, zoom, 1, 1))


def trained(worlds: Sequence[Int8[np.ndarray, "N C h w"]], steps: int) -> MotionUNet:
    """Trains the motion U-Net from scratch on random crops. `worlds` holds the training examples of each scene."""
    torch.manual_seed(0)
    net = MotionUNet()
    rng = np.random.default_rng(0)
    adam = torch.optim.AdamW(net.parameters(), weight_decay=0.05, fused=True)
    schedule = torch.optim.lr_scheduler.OneCycleLR(adam, LEARNING_RATE, steps, pct_start=0.05, anneal_strategy="linear")

    for _ in track(range(steps), "training"):
        batch = torch.from_numpy(np.stack([_augmented(rng, worlds[n]) for n in rng.integers(len(worlds), size=BATCH)]))
        adam.zero_grad()
        _loss(net(batch[:, :-1]), batch[:, -1] / FULLY_DYNAMIC).backward()
        torch.nn.utils.clip_grad_norm_(net.parameters(), 1.0)
        adam.step()
        schedule.step()
    return net.eval()


def _augmented(rng: Generator, world: Int8[np.ndarray, "N C h w"]) -> Int8[np.ndarray, "C y x"]:
    """Returns a random crop of one example, with random mirroring, color permutation and time reversal."""
    sides = rng.permutation(np.arange(cues.FRAME_CHANNELS, cues.NUM_CHANNELS).reshape(2, -1)).ravel()
    channels = [*rng.permutation(3), *range(3, cues.FRAME_CHANNELS), *sides, cues.NUM_CHANNELS]
    rows, columns = (slice(at := rng.integers(side - part + 1), at + part) for side, part in zip(GRID, CROP))
    return world[rng.integers(len(world)), channels, rows, columns][..., :: rng.choice([-1, 1])]


def _loss(odds: Float[Tensor, "B h w"], true: Float[Tensor, "B h w"]) -> Float[Tensor, ""]:
    """Computes the cross entropy of the logits `odds`, plus a soft IoU loss per frame so that small objects count."""
    probabilities = odds.sigmoid()
    smoothing = 50
    intersection = (probabilities * true).sum((1, 2))
    iou = (intersection + smoothing) / ((probabilities + true).sum((1, 2)) - intersection + smoothing)
    return F.binary_cross_entropy_with_logits(odds, true) + (1 - iou).mean() / 4


if __name__ == "__main__":
    typer.run(main)
