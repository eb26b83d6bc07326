"""A video opens whatever the encoding of its metadata, with every supported version of PyAV."""

from pathlib import Path

import numpy as np
import pytest

from worldreel.shared import video
from worldreel.shared.shards import codecs


@pytest.fixture
def latin_1_video() -> bytes:
    mp4 = codecs.encode_rgb(np.zeros((5, 32, 48, 3), np.uint8), 10.0)
    assert b"VideoHandler" in mp4
    return mp4.replace(b"VideoHandler", "VidéoHandler".encode("latin-1"))


def test_a_source_video_with_undecodable_metadata_is_read(latin_1_video: bytes, tmp_path: Path) -> None:
    path = tmp_path / "video.mp4"
    path.write_bytes(latin_1_video)
    assert len(list(video.frames(video.probe(str(path))))) == 5


def test_a_video_in_a_tar_with_undecodable_metadata_is_read(latin_1_video: bytes) -> None:
    assert codecs.decode_rgb(latin_1_video).shape == (5, 32, 48, 3)
