"""No export offers an unknown pixel as static."""

import zipfile
from pathlib import Path

import cv2
import numpy as np
import pytest

from tests.support.command import worldreel
from tests.support.training import unreliable
from worldreel.annotate.joining.seams import static_with_depth
from worldreel.shared import shards
from worldreel.shared.shards import codecs


def _npz(to: Path) -> np.ndarray:
    with np.load(next(to.glob("*.npz"))) as arrays:
        return arrays["unknown"][0]


def _black_in_mask(to: Path) -> np.ndarray:
    return cv2.imread(str(min(to.glob("*/masks/*"))), cv2.IMREAD_GRAYSCALE) == 0


def _control(to: Path) -> np.ndarray:
    return codecs.decode_rgb(next(to.glob("*/mask.mp4")).read_bytes())[0, ..., 0] > 127


def _vipe(to: Path) -> np.ndarray:
    with zipfile.ZipFile(next(to.glob("mask/*.zip"))) as masks:
        return cv2.imdecode(np.frombuffer(masks.read("00000.png"), np.uint8), cv2.IMREAD_UNCHANGED) > 1


MARKED = {"npz": _npz, "colmap": _black_in_mask, "nerfstudio": _black_in_mask, "control": _control, "vipe": _vipe}


@pytest.mark.parametrize("name", MARKED)
def test_export_masks_mark_pixels_of_unknown_motion_as_possibly_moving(name, tmp_path):
    example = unreliable.make()
    item = (example.clip.id, shards.encode(example.clip, shards.Store()), shards.index_row(example.clip))
    shards.write_shard(tmp_path / "out" / "shards", "a", [item])

    worldreel("export", tmp_path / "out", "--format", name, "--workers=1", "--to", tmp_path / "to")

    marked = MARKED[name](tmp_path / "to")
    assert marked[example.unknown[0]].all()
    assert not marked[example.sky[0]].any()


def test_unknown_pixels_give_no_points_of_the_static_scene():
    example = unreliable.make()
    assert not static_with_depth(example.clip, 0)[example.unknown[0]].any()
