"""The mirror augmentation is compared with a ray caster that renders the mirrored world."""

from dataclasses import replace

import numpy as np
import pyarrow.parquet as pq
import pytest

from tests.support.every_array import WIDTH, assert_same_arrays, render, room
from worldreel.annotate.datasets.synthetic import rooms
from worldreel.train.config import Augmentations, Reading
from worldreel.train.config.recipes import PAPER
from worldreel.train.data import prompts, reader
from worldreel.train.data.clips import Selection
from worldreel.train.data.stream import Stream
from worldreel.train.inputs.mirror import Mirror

FLIP = np.diag([-1.0, 1, 1, 1])


@pytest.mark.parametrize("number", [0, 2])
def test_mirroring_a_clip_gives_the_same_labels_as_rendering_the_mirrored_scene(number):
    world = room(number, frames=5)
    mirrored = replace(
        world,
        low=np.array([-world.high[0], *world.low[1:]]),
        high=np.array([-world.low[0], *world.high[1:]]),
        bodies=tuple(replace(body, stage_from_body=FLIP @ body.stage_from_body @ FLIP) for body in world.bodies),
        stage_from_cam=FLIP @ world.stage_from_cam @ FLIP,
        intrinsics=(30.0, 31.0, WIDTH - 16.25, 13.0),
    )

    assert_same_arrays(Mirror()(render(world), 0), render(mirrored))


@pytest.mark.parametrize(
    ("prompt", "expected"),
    [
        ("a ball rolls to the left, the camera pans right", "a ball rolls to the right, the camera pans left"),
        ("Left to RIGHT. Camera: truck left, roll ccw.", "Right to LEFT. Camera: truck right, roll cw."),
        ("it turns counter-clockwise, then leftwards", "it turns clockwise, then rightwards"),
        ("a bright, upright cleft; leftovers", "a bright, upright cleft; leftovers"),
    ],
)
def test_mirroring_swaps_left_right_and_rotation_directions_in_the_prompt(prompt, expected):
    assert Mirror().reword(prompt, 0) == expected


def test_prompts_for_the_text_cache_include_the_mirrored_ones(root):
    table = pq.read_table(root / "selection.parquet").slice(0, 1).drop_columns(["caption", "fps"])
    table = table.append_column("caption", [["to the left"]]).append_column("fps", [[8.0]])
    mirrored = PAPER.changed(augmentations=Augmentations(mirror=Mirror()))
    assert list(prompts.of_selection(Selection(table), mirrored)) == ["to the left", "to the right"]
    assert list(prompts.of_selection(Selection(table), PAPER)) == ["to the left"]


def prompts_in_training(root, caption):
    """Samples one clip four times with mirroring on, and returns the set of (prompt, whether frames were flipped)."""
    table = pq.read_table(root / "selection.parquet").slice(0, 1).drop_columns(["caption", "fps"])
    table = table.append_column("caption", [[caption]]).append_column("fps", [[24.0]])
    plain, batch = (
        reader.read(Stream(table, augmentations=augmentations), str(root), ["rgb"], Reading(), range(4)).batch
        for augmentations in (None, Augmentations(mirror=Mirror()))
    )
    texts = (text.removesuffix("(24 frames a second)").strip() for text in batch.captions)
    return set(zip(texts, (batch.rgb != plain.rgb).flatten(1).any(1).tolist()))


@pytest.mark.slow
@pytest.mark.parametrize(
    "caption",
    [
        "A man left the room right after lunch",
        "A bag was left right next to the sofa.",
        "The view rolls counter clockwise.",
        "The camera pans left after the truck left.",
        "There are two bread rolls left.",
        "The man who was driving left.",
        "The engine runs right.",
        "A dog walks right past the door.",
        "The roads meet at a right angle.",
        "She points to the right answer.",
        "The box lands with the right side up.",
        "The lefthand door opens.",
        "The ship turns to starboard.",
        "The sign reads STOP.",
        "A sign saying STOP.",
        "A dog in the topleft corner.",
        "The camera does a PanRight.",
        "The wheel isn't turning right.",
        "A couple of bread rolls left.",
        "镜头向左平移，经过一张餐桌。",
        "Ein Hund rennt nach links.",
        "A menina corre para a esquerda.",
        "Mbwa anakimbia kushoto.",
    ],
)
def test_a_sample_is_not_mirrored_if_its_caption_could_become_false(small, caption):
    assert prompts_in_training(small, caption) == {(caption, False)}


@pytest.mark.slow
@pytest.mark.parametrize(
    "caption",
    [
        "",
        "A dog plays in the grass.",
        "She raises her {0} hand, and turns {1}.",
        "A car drives from {0} to {1} across the bridge.",
        "On the {0}, a lamp stands to the {1} of a sofa.",
        "The camera pans slowly {0} to reveal a tree in the upper {1} corner.",
        "Camera: truck {0}, slow, steady. Objects: dog moves {1}, cat moves {0}.",
    ],
)
def test_sample_with_unambiguous_directions_is_mirrored_together_with_its_caption(small, caption):
    original = caption.format("left", "right")
    assert prompts_in_training(small, original) == {(original, False), (caption.format("right", "left"), True)}


def test_all_captions_of_the_synthetic_rooms_can_be_mirrored():
    assert all(Mirror().applies_to(rooms.build(number, frames=5, height=16, width=16)[2]) for number in range(40))
