"""Runs worldreel's script with ground truth in place of 4RC's networks: `python true_heads.py TRUTH.npz`.

The truth is in the form of 4RC's own outputs: a pointmap and a camera for each frame, and the positions of each frame's
pixels at the other frames' times. It is encoded by 4RC's own function, and 4RC's own call must give it back.
"""

# pyright: reportMissingImports=false
import sys
from unittest import mock

import feed_forward
import numpy as np
import protocol
import run_4rc
import torch
from addict import Dict
from arc.models.arc.arc import Arc
from arc.models.arc.utils.transform import extri_intri_to_pose_encoding

TRUTH = {name: torch.from_numpy(array).float() for name, array in np.load(sys.argv[1]).items()}
CHANNELS = 3072


class TrueArc(Arc):
    """Its tokens hold only the index of their frame."""

    def __init__(self):
        torch.nn.Module.__init__(self)
        self.unused = torch.nn.Parameter(torch.zeros(1))

    def backbone(self, x, ref_view_strategy):
        tokens = torch.arange(x.shape[1]).float()[None, :, None].expand(-1, -1, CHANNELS)
        return [(tokens[:, :, None], tokens, tokens)] * 4, []

    def head(self, feats, H, W, patch_start_idx):
        count = feats[0][0].shape[1]
        depth, logits = (resize(TRUTH[name][:count, ..., None], (H, W))[..., 0] for name in ("z", "logits"))
        return Dict(depth=depth, depth_conf=1 + logits.exp())

    def cam_dec(self, feat):
        frames = feat[..., 0].long()
        size = TRUTH["z"].shape[1:]
        return extri_intri_to_pose_encoding(TRUTH["world_from_cam"][frames], TRUTH["matrices"][frames], size)

    def motion_decoder(self, tokens, images, patch_start_idx, track_query_idx):
        return int(tokens[0, track_query_idx, patch_start_idx, 0]), tokens[0, :, 1, 0].long()

    def track_head(self, decoded, images, patch_start_idx, frames_chunk_size=8):
        source, targets = decoded[0]
        offsets = resize(TRUTH["tracks"][source, targets] - TRUTH["tracks"][source, source], images.shape[-2:])
        return offsets, torch.ones_like(offsets[..., 0])


def resize(maps, size):
    """Resizes maps of the shape T H W C, and adds a batch axis."""
    return torch.nn.functional.interpolate(maps.permute(0, 3, 1, 2), size, mode="nearest-exact").permute(0, 2, 3, 1)[
        None
    ]


def check_conventions():
    """Asserts that 4RC's own call converts the heads' outputs to the true cameras and tracks."""
    count, height, width = TRUTH["z"].shape
    views = [{"img": torch.zeros(1, 3, height, width), "track_query_idx": [4]}] * count
    for t, output in enumerate(TrueArc().eval()(views)):
        torch.testing.assert_close(output["extrinsic"], TRUTH["world_from_cam"][t], atol=1e-4, rtol=0)
        torch.testing.assert_close(output["intrinsic"], TRUTH["matrices"][t], atol=1e-3, rtol=0)

        # 4RC unprojects each pixel at its corner, although its principal point is the center of the frame.
        fx, fy, _ = TRUTH["matrices"][4].diagonal()
        half_pixel = TRUTH["world_from_cam"][4, :3, :3] @ torch.tensor([0.5 / fx, 0.5 / fy, 0])
        centered = output["track"][0] + TRUTH["z"][4, ..., None] * half_pixel
        torch.testing.assert_close(centered, TRUTH["tracks"][4, t], atol=2e-3, rtol=1e-4)


if __name__ == "__main__":
    check_conventions()
    with mock.patch.object(Arc, "from_pretrained", return_value=TrueArc()):
        sys.exit(protocol.serve(run_4rc.load, run_4rc.annotate, feed_forward.measure_speed))
