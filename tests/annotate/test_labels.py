"""No label of a clip is lost on its way through the labeling stages."""

from dataclasses import fields

from tests.support.every_array import assert_same_arrays, render, room
from worldreel.annotate.labels import LABELS, Labels, compose, fields_of
from worldreel.shared.clip import STORED_LABELS


def test_clip_keeps_every_array_when_it_is_split_into_labels_and_composed_again():
    clip = render(room(frames=5)).with_(input_image=None)  # only generated clips have one
    assert_same_arrays(compose(clip, Labels.from_clip(clip)), clip, 0.0)


def test_stage_can_declare_every_label():
    assert fields_of(LABELS) == {field.name for field in fields(Labels)} - {"scores"}
    assert {slot for spec in LABELS.values() for slot in spec.slots} >= STORED_LABELS.keys()
