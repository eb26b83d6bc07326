"""Plants faults in mirroring and in the shards. Each must show, and only where it acts."""

import pytest

from tests.benchmarks.comparison.full_clip import make_full_clip
from tests.benchmarks.comparison.planting import find, list_names, run_compare
from tests.support.observing import list_fields

FAULTS = {
    "train/inputs/mirror.py": """
import dataclasses
_call = Mirror.__call__
def _forget_one_array(self, clip, variant):
    mirrored = _call(self, clip, variant)
    motion = dataclasses.replace(mirrored.motion, scene_flow_confidence=clip.motion.scene_flow_confidence)
    return mirrored.with_(motion=motion)
Mirror.__call__ = _forget_one_array
""",
    "shared/shards/codecs.py": """
_encode_tracks = encode_tracks
def encode_tracks(p_world):
    return _encode_tracks(2 * p_world)
""",
    "shared/shards/writing.py": """
_sort_members = sort_members
def sort_members(suffixes):
    return sorted(_sort_members(suffixes), key=lambda suffix: suffix == "depth.npy")
""",
    "shared/clip.py": """
_cut = AnnotatedClip.cut
AnnotatedClip.cut = lambda self, first, last: _cut(self, first, last).with_(overlay=self.overlay[: last - first + 1])
""",
}


@pytest.fixture(scope="module")
def faulty(tmp_path_factory):
    result = run_compare(tmp_path_factory.mktemp("compare"), FAULTS, "--parts", "shards", "mirror")
    assert result.status == 1, result.printed
    return result


def test_the_full_clip_has_every_optional_array():
    missing = {name for name, value in list_fields(make_full_clip()) if value is None}
    scalars = {"cameras.degenerate", "cameras.focal_rel_ci", "raw_depth.frames", "raw_depth.focal_px"}
    scalars |= {"raw_depth.assumed_focal_px", "instances.is_complete"}
    assert {name for name in missing if not name.startswith("source_map.")} == scalars


@pytest.mark.slow
@pytest.mark.release
def test_an_array_that_is_not_mirrored_is_listed(faulty):
    differences = {heading: list_names(lines) for heading, lines in find(faulty, r"\[mirror").items()}
    assert differences == {"[mirror] full clip": ["motion.scene_flow_confidence"]}


@pytest.mark.slow
@pytest.mark.release
def test_a_member_with_other_bytes_is_listed_with_the_file_that_has_its_checksum(faulty):
    assert list_names(faulty.differences["[shards] full clip: members"]) == ["full.json", "full.tracks.p_world.wrz"]
    assert list_names(faulty.differences["[shards] full clip: read again"]) == ["tracks.p_world"]


@pytest.mark.slow
@pytest.mark.release
def test_another_order_of_the_members_is_listed(faulty):
    differences = {heading: list_names(lines) for heading, lines in find(faulty, "plain codec").items()}
    assert differences == {"[shards] plain codec: tar": ["order", "bytes"]}


@pytest.mark.slow
@pytest.mark.release
def test_an_array_that_is_cut_wrongly_is_listed(faulty):
    assert list_names(faulty.differences["[shards] cut at a latent frame: before writing"]) == ["overlay"]
    assert "full.overlay.wrz" in list_names(faulty.differences["[shards] cut between latent frames: members"])
