"""Runs 4RC in its own environment: `python run_4rc.py [HUB_ID_OR_FOLDER]`."""

# pyright: reportMissingImports=false
import sys
from typing import Any

import feed_forward
import numpy as np
from protocol import serve


def load() -> tuple[Any, str]:
    from arc.models.arc.arc import Arc

    device = feed_forward.choose_device()
    return Arc.from_pretrained(feed_forward.choose_weights("Luo-Yihang/4RC")).eval().to(device), device


def annotate(loaded: tuple[Any, str], request: dict) -> None:
    """Saves the depth, confidence, cameras and scene flow of a request's frames, in the model's arbitrary unit.

    4RC's own `forward` would track each source frame to all frames, so its parts are called one by one. A clip of any
    length is encoded at once, which gives all its frames one world and one unit.
    """
    import torch
    from arc.models.arc.utils.transform import pose_encoding_to_extri_intri

    model, device = loaded
    frames, _ = feed_forward.read_frames(request, patch_px=14, long_side_px=512)
    count, height, width, _ = frames.shape
    images = feed_forward.to_tensor(frames, device)[None]
    with torch.no_grad():
        with feed_forward.mixed_precision(device):
            layers, _ = model.backbone(images, ref_view_strategy="first")
        geometry = model.head(layers, height, width, patch_start_idx=0)
        _, camera_tokens, _ = layers[-1]
        poses, intrinsics = pose_encoding_to_extri_intri(model.cam_dec(camera_tokens), (height, width))

        scene_flows: dict[str, list[np.ndarray]] = {}
        for source in range(count - 1):
            spans = feed_forward.SCENE_FLOW_SPANS.items()
            targets = {name: source + span for name, span in spans if feed_forward.has_step(source, span, count)}
            displacements = _track(model, layers, images, source, list(targets.values()))
            for name, vectors in zip(targets, displacements, strict=True):
                scene_flows.setdefault(name, []).append(vectors)

    feed_forward.save_labels(
        request,
        z=feed_forward.to_array(geometry["depth"]),
        z_sigma=feed_forward.estimate_sigma(feed_forward.to_array(geometry["depth_conf"]) - 1),
        metric=False,
        world_from_cam=feed_forward.complete_poses(feed_forward.to_array(poses)),
        # 4RC predicts only the field of view. The principal point that it adds is the center of the frame.
        intrinsics=feed_forward.unpack_intrinsics(feed_forward.to_array(intrinsics)),
        **scene_flows,
    )


def _track(model: Any, layers: Any, images: Any, source: int, targets: list[int]) -> np.ndarray:
    """Returns how far each pixel of frame `source` has moved at each of the `targets`, along the world's axes."""
    import torch

    frames = [source, *targets]  # the decoder takes its queries from one of the frames that it decodes
    images = images[:, frames]
    decoded = []
    with feed_forward.mixed_precision(images.device.type):
        for patches, camera_tokens, time_tokens in layers:
            tokens = torch.cat((camera_tokens[:, frames, None], time_tokens[:, frames, None], patches[:, frames]), 2)
            _, global_tokens = tokens.chunk(2, -1)  # the first half comes from the attention within each frame
            decoded.append(model.motion_decoder(global_tokens, images=images, patch_start_idx=2, track_query_idx=0))
    offsets, _ = model.track_head(decoded, images=images, patch_start_idx=1)

    # A track consists of offsets from the source's pointmap. Its first offset is predicted too, and need not be 0.
    offsets = feed_forward.to_array(offsets)
    return offsets[1:] - offsets[0]


if __name__ == "__main__":
    sys.exit(serve(load, annotate, feed_forward.measure_speed))
