"""Mirrors a clip that has every optional array, and records the result."""

from tests.benchmarks.comparison import record
from tests.benchmarks.comparison.full_clip import make_full_clip
from tests.benchmarks.comparison.record import Record
from tests.support.observing import list_fields
from worldreel.pipelines import recipes
from worldreel.shared import shards

READ_MEMBERS = ("json", "cameras.npz", "flow.forward.wrz", "motion.dynamic.wrz")
"""Training reads only some of a clip's members. Placeholders then stand for the other required arrays."""


def observe() -> Record:
    mirror = recipes.train_recipe("tiny", ["augmentations.mirror={}"]).augmentations.mirror
    clip = make_full_clip()
    members = shards.encode(clip, shards.Store())
    partly_read = shards.decode(clip.id, {name: members[name] for name in READ_MEMBERS})
    return {
        "full clip": dict(list_fields(mirror(clip, 0))),
        "partly read clip": dict(list_fields(mirror(partly_read, 0))),
        "caption": {"mirrored": mirror.reword(clip.caption, 0)},
    }


if __name__ == "__main__":
    record.save(observe())
