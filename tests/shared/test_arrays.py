"""The table of arrays matches the fields of a clip, and what follows from it agrees with a ray caster."""

from dataclasses import fields, is_dataclass, replace
from functools import cache
from typing import get_args

import numpy as np
import pytest
from jaxtyping import AbstractArray

from tests.support.every_array import assert_same_arrays, enlarged, find_arrays, frames_of, render, room
from worldreel.shared.arrays import ARRAYS, Kind
from worldreel.shared.clip import AnnotatedClip, RawDepth
from worldreel.shared.errors import InputError
from worldreel.shared.labels import similarity
from worldreel.shared.shards import Store, members
from worldreel.shared.shards.kept import start_at_origin

UNCHECKED = ("rgb", "raw_depth.confidence", "raw_depth.sky", "raw_depth.sigma", "instances.sky", "instances.unknown")
"""The frames decide the other shapes, and plug-ins have some freedom with the optional arrays that are not stored."""


def find_array_fields(cls: type, path: str = "") -> dict[str, type]:
    """Returns the annotation of each array in a dataclass and in those that it holds, by paths such as `depth.z`."""
    found = {}
    for field in fields(cls):
        for option in get_args(field.type) or (field.type,):
            if is_dataclass(option):
                found |= find_array_fields(option, f"{path}{field.name}.")
            elif isinstance(option, type) and issubclass(option, AbstractArray | np.ndarray):
                found[path + field.name] = option
    return found


@cache
def full_clip() -> AnnotatedClip:
    return render(room())


def stored_clip() -> AnnotatedClip:
    """Returns the clip with only what the members of a shard hold."""
    return full_clip().with_(raw_depth=None, instances=None, embedding=None)


def test_every_array_field_has_a_row_and_every_row_a_field():
    assert find_array_fields(AnnotatedClip).keys() == ARRAYS.keys()


def test_rows_have_the_axes_and_the_type_of_their_fields():
    for name, annotation in find_array_fields(AnnotatedClip).items():
        axes = annotation.dim_str.strip()
        if name.startswith("key_flow."):  # it shares its class with `flow`
            axes = axes.replace("P", "Q")
        assert ARRAYS[name].axes == axes, name
        assert (ARRAYS[name].kind is Kind.MASK) == ("bool" in annotation.dtypes), name


def test_rendered_clip_has_every_array():
    """Otherwise the tests that use it would overlook one."""
    assert find_arrays(full_clip()).keys() == ARRAYS.keys()


@pytest.mark.parametrize("name", [name for name, spec in ARRAYS.items() if spec.time_axis and name not in UNCHECKED])
def test_array_that_lacks_an_entry_in_time_is_refused_by_name(name):
    clip = render(room(frames=5))
    owner = getattr(clip, ARRAYS[name].label, clip)
    vars(owner)[ARRAYS[name].field] = find_arrays(clip)[name][1:]  # past the label's own checks

    with pytest.raises(ValueError, match=rf"room: clip\.{name} is \(.*\), but the frames require"):
        clip.with_()


def test_depth_plugin_may_give_one_sky_mask_and_the_confidence_of_only_its_frames():
    z = full_clip().raw_depth.z[::4]
    raw_depth = RawDepth.of_frames(z, [0, 4, 8, 12], 13, metric=True, source="mine")
    vars(raw_depth).update(confidence=z * 0, sky=z[0] < 0)  # past the suite's checks of types

    assert full_clip().with_(raw_depth=raw_depth).raw_depth is raw_depth


@pytest.mark.parametrize(("first", "last"), [(0, 4), (4, 12), (4, 10), (8, 8), (1, 9), (6, 7)])
def test_cutting_a_clip_gives_the_same_labels_as_rendering_only_those_frames(first, last):
    expected = render(frames_of(room(), first, last)).with_(frames=np.arange(first, last + 1), raw_depth=None)
    if first % 4:
        of_key_steps = dict.fromkeys(name for name in vars(expected.motion) if name.startswith("key_"))
        expected = expected.with_(key_flow=None, motion=replace(expected.motion, **of_key_steps))

    assert_same_arrays(start_at_origin(full_clip().cut(first, last)), expected)


def test_scaling_a_clip_gives_the_same_labels_as_rendering_a_larger_room():
    assert_same_arrays(similarity.transform(full_clip(), np.eye(4), 2.0), render(enlarged(room(), 2.0)))


def test_similarity_transform_scales_before_it_moves():
    new_from_old = full_clip().cameras.world_from_cam[-1]
    expected = similarity.transform(render(enlarged(room(), 2.0)), new_from_old)
    assert_same_arrays(similarity.transform(full_clip(), new_from_old, 2.0), expected)


@pytest.mark.parametrize(("codec", "tolerance"), [("plain", 0.0), ("compact", 0.02)])
def test_shard_gives_back_every_array(codec, tolerance):
    decoded = members.decode("room", members.encode(full_clip(), Store(codec=codec, rgb_crf=0)))
    assert_same_arrays(decoded, stored_clip(), tolerance)


def test_decoded_pairs_have_every_map_of_their_two_frames():
    stored = members.encode(full_clip(), Store())
    (pair,) = members.decode_pairs("room", stored, [5])

    expected = members.decode("room", stored).cut(5, 6)
    assert_same_arrays(pair, expected.with_(rgb=np.zeros_like(expected.rgb), tracks=None, input_image=None), 0.0)


def test_member_of_a_later_release_asks_for_an_update():
    stored = members.encode(full_clip(), Store(codec="plain"))
    stored["glow.npy"] = stored["overlay.npy"]
    stored["json"] = members.update_metadata(stored["json"], crc32=members.checksums({"glow.npy": stored["glow.npy"]}))

    with pytest.raises(ValueError, match=r"cannot read the member glow\.npy\. Update worldreel"):
        members.decode("room", stored)


def test_transform_does_not_allocate_the_scene_flow_of_a_clip_that_was_read_without_it():
    stored = members.encode(full_clip(), Store())
    wanted = {suffix: data for suffix, data in stored.items() if members.is_requested(suffix, ["motion.dynamic"])}

    moved = similarity.transform(members.decode("room", wanted), full_clip().cameras.world_from_cam[-1], 2.0)

    assert moved.motion.scene_flow.strides == (0, 0, 0, 0)


def test_input_image_follows_the_facts_of_a_publication_as_in_earlier_releases():
    """A publication's shard is named after its content, so its bytes must not change."""
    suffixes = ["rgb.mp4", "tracks.valid.wrz", "facts.json", "input_image.png"]
    assert members.sort_members(reversed(suffixes)) == suffixes


@pytest.mark.parametrize("name", ["classes", "field_of_a_subclass"])
def test_array_in_a_field_without_a_row_is_not_silently_left_out(name):
    clip = render(room(frames=5))
    vars(clip.motion)[name] = np.array(["ball", "box"])  # past the suite's checks of types

    with pytest.raises(InputError, match=f"room: motion.{name} is an array, but shards have no member for it"):
        members.encode(clip, Store())
