"""The table of arrays matches the fields of a clip, and what follows from it agrees with a ray caster."""

from dataclasses import fields, is_dataclass, replace
from functools import cache
from typing import get_args

import numpy as np
import pytest
from jaxtyping import AbstractArray

from tests.support.every_array import assert_same_arrays, enlarged, find_arrays, frames_of, render, room
from worldreel.shared.arrays import ARRAYS, Kind
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.labels import similarity
from worldreel.shared.shards import Store, members
from worldreel.shared.shards.kept import start_at_origin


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


@pytest.mark.parametrize("name", [name for name, spec in ARRAYS.items() if spec.time_axis and name != "rgb"])
def test_array_that_lacks_an_entry_in_time_is_refused_by_name(name):
    clip = render(room(frames=5))
    owner = getattr(clip, ARRAYS[name].label, clip)
    vars(owner)[ARRAYS[name].field] = find_arrays(clip)[name][1:]  # past the label's own checks

    with pytest.raises(ValueError, match=rf"room: clip\.{name} is \(.*\), but the frames require"):
        clip.with_()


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
