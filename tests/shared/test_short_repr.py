"""Clips and labels print their shapes, not their values."""

from tests.support import scene


def test_a_clip_prints_its_shapes_in_a_few_lines():
    clip = scene.tiny().with_(caption="word " * 1000, scores={f"score{number}": 0.5 for number in range(500)})

    text = repr(clip)

    assert len(text) < 1500
    assert len(text.splitlines()) <= 8
    assert f"rgb=uint8{list(clip.rgb.shape)}" in text


def test_depth_prints_its_shape_and_the_source_of_its_scale():
    clip = scene.tiny().with_scale_source("network")

    assert repr(clip.depth).startswith(f"Depth(z=float32{list(clip.shape)}, ")
    assert repr(clip.depth).endswith("scale_source='network')")
