"""Runs worldreel's script and 4RC's own inference on the same frames: `python compare_calls.py FRAMES OUT`.

The script's arrays go to `labels.npz` and 4RC's to `own.npz`. Both get frames of 84 pixels, to save time.
"""

# pyright: reportMissingImports=false
import sys
from pathlib import Path
from unittest import mock

import feed_forward
import numpy as np
import random_weights
import run_4rc
import torch
from arc.dust3r.utils.image import ImgNorm
from arc.models.arc.arc import Arc

request = {"image_dir": sys.argv[1], "out": sys.argv[2]}
frames, _ = feed_forward.read_frames(request, patch_px=14, long_side_px=84)
with mock.patch.object(Arc, "from_pretrained", return_value=random_weights.build()):
    loaded = run_4rc.load()
with mock.patch.object(feed_forward, "read_frames", return_value=(frames, None)):
    run_4rc.annotate(loaded, request)

model, _ = loaded
views = [{"img": ImgNorm(frame)[None], "track_query_idx": list(range(len(frames) - 1))} for frame in frames]
with torch.no_grad():
    outputs = model(views)
names = ("pts", "conf", "track_multi", "extrinsic", "intrinsic")
np.savez(Path(request["out"]) / "own.npz", **{name: np.stack([frame[name] for frame in outputs]) for name in names})
