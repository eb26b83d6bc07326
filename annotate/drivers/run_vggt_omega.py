"""Runs VGGT-Omega in its own environment: `python run_vggt_omega.py CHECKPOINT_FILE`."""

# pyright: reportMissingImports=false
import sys
from pathlib import Path

import feed_forward
from protocol import serve


def load():
    checkpoint = feed_forward.choose_weights("")
    if not Path(checkpoint).is_file():
        raise ValueError(
            f"expected a checkpoint file after the script's name in `command`, found {checkpoint or 'nothing'}. "
            "Download vggt_omega_1b_512.pt from facebook/VGGT-Omega on Hugging Face, and give its path."
        )
    import torch
    from vggt_omega.models import VGGTOmega

    device = feed_forward.choose_device()
    model = VGGTOmega()
    model.load_state_dict(torch.load(checkpoint, map_location="cpu", weights_only=True))
    return model.eval().to(device), device


def annotate(loaded, request):
    """Saves the depth, confidence and cameras of a request's frames, in the model's arbitrary unit."""
    import torch
    from vggt_omega.utils.pose_enc import encoding_to_camera

    model, device = loaded
    # The package's own loader aims at this size too, but crops a frame whose sides differ by more than a factor of 2.
    frames, _ = feed_forward.read_frames(request, patch_px=16, num_pixels=512 * 512)
    with torch.inference_mode():
        prediction = model(feed_forward.to_tensor(frames, device))
        cam_from_world, intrinsics = encoding_to_camera(prediction["pose_enc"], frames.shape[1:3])

    feed_forward.save_labels(
        request,
        z=feed_forward.to_array(prediction["depth"])[..., 0],
        z_sigma=feed_forward.estimate_sigma(feed_forward.to_array(prediction["depth_conf"]) - 1),
        metric=False,
        world_from_cam=feed_forward.invert_poses(feed_forward.to_array(cam_from_world)),
        intrinsics=feed_forward.unpack_intrinsics(feed_forward.to_array(intrinsics)),
    )


if __name__ == "__main__":
    sys.exit(serve(load, annotate))
