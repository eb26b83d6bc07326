"""A strip shows the labels of three frames, and what is excluded, unknown or absent."""

from dataclasses import replace
from pathlib import Path

import cv2
import numpy as np
import pyarrow as pa
import pytest

from tests.support import living, scene
from tests.support.curation import ALL, curate_recipe
from worldreel.curate import select
from worldreel.curate.report import gallery, listing, panels, strips
from worldreel.shared import files, shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.labels import visualize
from worldreel.shared.labels.exclusions import LABELS, Exclusion, Frames
from worldreel.shared.shards import codecs, exclusion_columns, members, selection

pytestmark = pytest.mark.slow

RECIPE = curate_recipe(ALL, ["report.previews=0", "duplicates=null"])
MASK, DEPTH, SCENE_FLOW, PATH = range(4)


def store(folder: Path | str, *clips: AnnotatedClip, name: str = "a") -> str:
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)) for clip in clips]
    shards.write_shard(files.join(str(folder), "shards"), name, items)
    return str(folder)


def report(folder: str, *options: str, marks: dict[str, str] | None = None) -> list[gallery.Card]:
    recipe = curate_recipe(RECIPE, options)
    select.curate(folder, recipe, marks=marks)
    return living.cards(folder, recipe)


def read_tiles(folder: str, card: gallery.Card) -> np.ndarray:
    """Returns a strip's pictures by row and column."""
    jpeg = files.read_bytes(files.join(folder, "report", card.strip.file))
    image = cv2.imdecode(np.frombuffer(jpeg, np.uint8), cv2.IMREAD_COLOR)[..., ::-1].astype(int)
    return np.array([np.hsplit(row, len(strips.PICTURES)) for row in np.vsplit(image, len(strips.MOMENTS))])


def notes(card: gallery.Card, column: int) -> list[str]:
    return [row[column] for row in card.strip.notes]


def difference(tile: np.ndarray, image: np.ndarray) -> float:
    return np.abs(tile - cv2.resize(image, tile.shape[1::-1], interpolation=cv2.INTER_NEAREST_EXACT)).mean()


@pytest.mark.parametrize(("codec", "width"), [("compact", 32), ("compact", 31), ("plain", 32)])
def test_single_frames_and_pairs_equal_those_of_the_whole_clip(codec: str, width: int) -> None:
    clip = scene.clip("many_moving", frames=29, height=22, width=width, focal=30.0)
    encoded = shards.encode(clip, shards.Store(codec=codec))
    whole = members.decode(clip.id, encoded)

    frames = list(range(28, -1, -1))
    np.testing.assert_array_equal(codecs.decode_rgb(encoded["rgb.mp4"], frames), whole.rgb[frames])
    for start, pair in zip([0, 14, 27], members.decode_pairs(clip.id, encoded, [0, 14, 27]), strict=True):
        expected = whole.cut(start, start + 1)
        motion = ("motion.scene_flow", "motion.instances", "motion.dynamic")
        for name in ("depth.z", "flow.forward", "cameras.world_from_cam", *motion):
            label, array = name.split(".")
            np.testing.assert_array_equal(*(getattr(getattr(one, label), array) for one in (pair, expected)))


@pytest.mark.parametrize(("height", "width"), [(48, 64), (64, 36)])
def test_rows_show_the_first_middle_and_last_frame_in_the_colors_of_the_viewer(
    tmp_path: Path, height: int, width: int
) -> None:
    clip = scene.clip("many_moving", frames=9, height=height, width=width, focal=60.0)
    (card,) = report(store(tmp_path, clip))

    tiles = read_tiles(str(tmp_path), card)
    assert card.strip.frames == [0, 4, 8]
    assert tiles.shape[3] / tiles.shape[2] == pytest.approx(width / height, rel=0.01)
    videos = {
        MASK: visualize.masks(clip.rgb, clip.motion, None)[::4],
        DEPTH: visualize.depth(clip.depth.z, clip.depth.valid)[::4],
        SCENE_FLOW: visualize.scene_flow(clip.motion)[[0, 4, 7]],
    }
    for column, images in videos.items():
        errors = np.array([[difference(tile, image) for image in images] for tile in tiles[:, column]])
        assert errors.argmin(axis=1).tolist() == [0, 1, 2]
        assert errors.diagonal().max() < 6
    assert all(note.startswith("moves") for note in notes(card, PATH))


def test_a_fast_object_moves_in_every_row(tmp_path: Path) -> None:
    clip = scene.tiny()
    dynamic = np.zeros(clip.shape, bool)
    for frame, mask in enumerate(dynamic):
        mask[8:24, 16 * (frame % 2) :][:, :16] = True  # no two consecutive masks overlap
    scene_flow = dynamic[:-1, ..., None] * np.float32([0.1, 0, 0])
    motion = replace(clip.motion, dynamic=dynamic, scene_flow=scene_flow, scene_flow_valid=np.ones_like(dynamic[:-1]))
    (card,) = report(store(tmp_path, replace(clip, motion=motion)))

    red, green, _ = np.moveaxis(read_tiles(str(tmp_path), card)[:, SCENE_FLOW], -1, 0)
    assert (green > red + 50).mean(axis=(1, 2)) == pytest.approx([dynamic[0].mean()] * 3, rel=0.2)


def test_a_review_does_not_change_which_clips_open_in_3d(tmp_path: Path) -> None:
    folder = store(tmp_path, *(replace(scene.tiny(frames=5), id=f"clip{number}") for number in range(4)))

    def with_page(**marks: str) -> set[str]:
        return {card.clip_id for card in report(folder, "report.previews=2", marks=marks) if card.preview}

    chosen = with_page()
    assert len(chosen) == 2
    assert with_page(**dict.fromkeys(chosen, "drop")) == chosen


def test_clips_with_depth_get_the_3d_views_first(tmp_path: Path) -> None:
    clip = scene.tiny(frames=5)
    empty = replace(clip.depth, z=np.zeros_like(clip.depth.z), valid=np.zeros_like(clip.depth.valid))
    blind = (
        replace(clip, id=f"blind{number}", depth=empty if number % 2 else None, motion=None) for number in range(8)
    )
    folder = store(tmp_path, replace(clip, id="whole"), *blind)

    assert [card.clip_id for card in report(folder, "report.previews=1") if card.preview] == ["whole"]


def test_a_flat_wall_a_missed_object_and_an_overlay_stand_out(tmp_path: Path) -> None:
    clip = scene.tiny()
    overlay = np.zeros(clip.shape, bool)
    overlay[:, :8, :16] = True
    wall = replace(clip.depth, z=4 + clip.depth.z / 1000)
    nothing = replace(clip.motion, dynamic=np.zeros(clip.shape, bool))
    wrong = replace(clip, id="wrong", depth=wall, motion=nothing, overlay=overlay)
    cards = {card.clip_id: card for card in report(store(tmp_path, clip, wrong))}

    assert notes(cards["wrong"], DEPTH) == ["almost flat"] * 3
    assert notes(cards["wrong"], MASK) == ["nothing moves"] * 3
    assert notes(cards[clip.id], DEPTH) == notes(cards[clip.id], MASK) == [""] * 3
    tiles = read_tiles(str(tmp_path), cards["wrong"])
    assert tiles[:, DEPTH, 50:-20, 20:-20].std(axis=(0, 1, 2)).max() < 5
    red, green, blue = tiles[:, MASK, :25, :50].mean(axis=(0, 1, 2))
    assert min(red, green) > blue + 120


@pytest.mark.parametrize(
    ("label", "expected"),
    [
        ("depth", ["", "no depth", "objects excluded", "moves"]),
        ("motion", ["no masks", "", "no scene flow", "moves"]),
        ("cameras", ["", "", "objects excluded", "no cameras"]),
    ],
)
def test_a_missing_label_is_named(tmp_path: Path, label: str, expected: list[str]) -> None:
    (card,) = report(store(tmp_path, scene.tiny().with_(**{label: None})))
    assert [note[:5] if note.startswith("moves") else note for note in card.strip.notes[1]] == expected


def test_labels_are_shown_without_the_frames(tmp_path: Path) -> None:
    clip = scene.tiny()
    labels = {name: data for name, data in shards.encode(clip, shards.Store()).items() if name != "rgb.mp4"}
    shards.write_shard(tmp_path / "shards", "a", [(clip.id, labels, shards.index_row(clip))])
    assert read_tiles(str(tmp_path), *report(str(tmp_path)))[:, DEPTH].std() > 30


@pytest.mark.parametrize("last", [0, 1, 3])
def test_very_short_clips_have_a_strip(tmp_path: Path, last: int) -> None:
    (card,) = report(store(tmp_path, scene.tiny().cut(0, last)))
    assert card.strip.frames[::2] == [0, last]


def test_only_the_excluded_labels_are_striped(tmp_path: Path) -> None:
    clip = scene.tiny()
    folder = store(tmp_path, clip)
    plain = read_tiles(folder, *report(folder))

    for mark, expected in (("wrong depth", [DEPTH, SCENE_FLOW]), ("drop", [MASK, DEPTH, SCENE_FLOW, PATH])):
        (card,) = report(folder, marks={clip.id: mark})
        is_changed = (np.abs(read_tiles(folder, card) - plain) > 35).any(axis=-1).mean(axis=(0, 2, 3)) > 0.003
        assert np.flatnonzero(is_changed).tolist() == expected
        assert [column for column, note in enumerate(card.strip.notes[0]) if "excluded" in note] == expected


def test_a_label_is_excluded_only_in_the_rows_of_its_frames(tmp_path: Path) -> None:
    folder = store(tmp_path, scene.tiny(frames=9))
    select.curate(folder, RECIPE)
    (listed,) = listing.choose(folder, RECIPE, None)
    columns = exclusion_columns.encode_labels([Exclusion("depth", Frames(3, 5))], LABELS, 9)
    (row,) = pa.Table.from_pylist([listed.row | columns], selection.CURATED).to_pylist()

    tile_notes = strips.draw(folder, row, RECIPE.pixels)[1]["notes"]

    assert [of_frame[DEPTH] for of_frame in tile_notes] == ["", "excluded", ""]


def test_the_view_in_3d_reads_every_label_that_it_shows(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    clip = scene.clip("many_moving", frames=9, height=48, width=64, focal=60.0)

    def draw_view(name: str) -> bytes:
        (card,) = report(store(tmp_path / name, clip), "report.previews=1")
        return (tmp_path / name / "report" / "clips" / f"{card.preview}.js").read_bytes()

    of_some_labels = draw_view("some")
    read_clip = shards.read_clip
    monkeypatch.setattr(shards, "read_clip", lambda folder, row, parts: read_clip(folder, row))
    assert draw_view("all") == of_some_labels


def test_a_strip_is_drawn_again_only_if_it_changes_and_leaves_with_its_clip(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = store(tmp_path, *(replace(scene.tiny(), id=name) for name in "ab"))
    drawn = []
    draw = strips.draw
    monkeypatch.setattr(strips, "draw", lambda *arguments: drawn.append(arguments[1]["clip_id"]) or draw(*arguments))

    def redrawn(*options: str, marks: dict[str, str] | None = None) -> list[str]:
        drawn.clear()
        assert all(card.strip for card in report(folder, *options, marks=marks))
        return sorted(drawn)

    assert redrawn() == ["a", "b"]
    assert redrawn("flagged_weight=0.3") == []
    assert redrawn(marks={"b": "wrong mask"}) == ["b"]
    store(folder, replace(scene.tiny("orbit"), id="c"), name="b")
    assert redrawn() == ["c"]
    store(folder, replace(scene.tiny("dolly"), id="c"), name="b")
    assert redrawn() == ["c"]
    assert redrawn("pixels.edge_px=20") == ["a", "b", "c"]

    with selection.write(folder) as target:
        gallery.withdraw(target, {"b"})
    left = files.list_files(files.join(folder, "report", "clips"))
    assert sorted(uri.rpartition("/")[2][0] for uri in left) == ["a", "c"]


def test_strips_are_written_to_a_bucket(bucket: str) -> None:
    (card,) = report(store(bucket, scene.tiny()))
    assert read_tiles(bucket, card).shape[:2] == (3, 4)


def test_a_damaged_clip_is_listed_with_the_reason_and_without_its_old_strip(tmp_path: Path) -> None:
    clip = scene.tiny()
    folder = store(tmp_path, clip)
    report(folder)
    living.flip_bit(tmp_path, clip.id)

    (card,) = report(folder, marks={clip.id: "drop"})
    assert card.strip is None
    assert "depth.wrz is corrupt" in card.damage
    assert not list(tmp_path.glob("report/clips/*"))


def test_a_strip_of_noise_stays_small(tmp_path: Path) -> None:
    clip = scene.clip("static", frames=5, height=100, width=150, focal=140.0)
    random = np.random.default_rng(0)
    noisy = replace(clip.depth, z=clip.depth.z * random.uniform(0.5, 2, clip.shape).astype(np.float32))
    (card,) = report(store(tmp_path, clip.with_(depth=noisy, rgb=random.integers(0, 256, clip.rgb.shape, np.uint8))))
    assert (tmp_path / "report" / card.strip.file).stat().st_size <= strips.MAX_BYTES


def test_the_viewer_draws_the_motion_of_a_dropped_clip(tmp_path: Path) -> None:
    clip = scene.tiny(frames=5)
    folder = store(tmp_path, clip)
    for mark, is_hidden in (("drop", False), ("wrong camera", True)):
        select.curate(folder, RECIPE, marks={clip.id: mark})
        (listed,) = listing.choose(folder, RECIPE, None)
        assert panels.hides_object_motion(listed.row) == is_hidden
