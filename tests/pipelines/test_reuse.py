"""Which labels a changed recipe keeps."""

from pipelines.recipes import ANNOTATE
from pipelines.reuse import VERSION, Earlier, kept_slots, label_options


def kept(recipe, changed):
    earlier = Earlier(shards_uri="", run="", config=label_options(recipe), version=VERSION)
    return kept_slots(earlier, label_options(changed))


def test_cameras_are_redone_with_the_depth_that_they_took_their_focal_length_from():
    embedded, light = ANNOTATE["embedded"], ANNOTATE["light"]
    assert "cameras" in kept(embedded, embedded.changed(depth=embedded.depth.changed(max_rel_sigma=0.1)))
    assert kept(light, light.changed(depth=light.depth.changed(variant="B"))) == ["flow", "key_flow"]
    assert kept(light, light.changed(motion=light.motion.changed(max_uncertainty=2))) == [
        "flow",
        "key_flow",
        "cameras",
        "depth",
        "points",
    ]


def test_depth_is_redone_with_the_things_that_it_follows():
    plain = ANNOTATE["embedded"]
    things = plain.changed(motion=plain.motion.changed(objects="sam2"))
    assert kept(plain, things) == kept(things, plain) == ["flow", "key_flow", "cameras"]
