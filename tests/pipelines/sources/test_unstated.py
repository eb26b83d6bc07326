"""`annotate` asks for a split or a frame rate that it would have to guess, and for metadata that it would miss."""

import json
import tarfile
from pathlib import Path

import cv2
import numpy as np
import pytest
import yaml

from tests.support import living
from tests.support.command import refusal
from tests.support.workers import quick
from tests.support.workers.threads import run_annotate
from worldreel.pipelines import recipes, sources
from worldreel.pipelines.annotate.options import complete_recipe
from worldreel.pipelines.annotate.redo import find_conflicts
from worldreel.pipelines.annotate.resuming import find_changed_options
from worldreel.pipelines.annotate.source_listing import open_listing
from worldreel.pipelines.annotate.worker import VideoClips
from worldreel.pipelines.dataset import manifest
from worldreel.shared import shards
from worldreel.shared.errors import InputError

pytestmark = pytest.mark.usefixtures("in_empty_folder")


@pytest.fixture
def in_empty_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)


def write(name: str, text: str = "") -> None:
    Path(name).parent.mkdir(parents=True, exist_ok=True)
    Path(name).write_text(text)


def write_frames(folder: str, count: int) -> None:
    Path(folder).mkdir(parents=True)
    texture = cv2.resize(np.random.default_rng(0).integers(256, size=(12, 32, 3), dtype=np.uint8), (128, 48))
    for number in range(count):
        cv2.imwrite(f"{folder}/{number:03d}.png", texture[:, number : number + 64])


def listed(source: str, *options: str, split: str | None = None) -> dict[str, str]:
    """Lists a source as `annotate` does for the dataset folder `out`, and returns the split of each video."""
    source = sources.canonical(source)
    out = str(Path("out").absolute())
    recipe = complete_recipe(recipes.annotate_recipe("embedded", options, source), source, out)
    return {Path(entry.uri).stem: entry.split for entry in open_listing(source, out, recipe, None, split)}


def stored(column: str) -> dict[str, object]:
    return {Path(row["source"]).stem: row[column] for row in shards.read_index("out").to_pylist()}


@pytest.mark.parametrize(
    ("source", "video"),
    [
        ("test.csv", "videos/a.mp4"),
        ("kinetics_val.txt", "videos/a.mp4"),
        ("dev/videos.csv", "dev/a.mp4"),
        ("dev", "dev/a.mp4"),
        ("dev/a.mp4", "dev/a.mp4"),
        ("dev/videos", "dev/videos/a.mp4"),
        ("test/a.mp4", "test/a.mp4"),
        ("data/test/videos", "data/test/videos/a.mp4"),
        ("data/test/videos/*.mp4", "data/test/videos/a.mp4"),
        ("Test_Set", "Test_Set/a.mp4"),
        ("test-000.tar", "a.mp4"),
    ],
)
def test_source_that_looks_held_out_needs_the_option(source: str, video: str) -> None:
    write(video)
    if source.endswith((".csv", ".txt")):
        write(source, f"video\n{Path(video).absolute()}\n")
    if source.endswith(".tar"):
        with tarfile.open(source, "w") as tar:
            tar.add(video)

    with pytest.raises(InputError, match="--split"):
        listed(source)
    assert list(listed(source, split="val").values()) == ["validation"]
    assert list(listed(source, split="train").values()) == ["train"]


@pytest.mark.parametrize(
    ("source", "video"),
    [
        ("train.csv", "videos/a.mp4"),
        ("latest_values.csv", "videos/a.mp4"),
        ("test.mp4", "test.mp4"),
        ("dev/project", "dev/project/a.mp4"),
        ("dev/project/videos", "dev/project/videos/a.mp4"),
        ("test/project/videos", "test/project/videos/a.mp4"),
        ("videos", "videos/test_drive/a.mp4"),
    ],
)
def test_ordinary_names_state_no_split_and_are_not_refused(source: str, video: str) -> None:
    write(video)
    if source.endswith(".csv"):
        write(source, f"video\n{video}\n")

    assert list(listed(source).values()) == [""]


def test_subfolder_that_looks_held_out_must_be_renamed() -> None:
    write("videos/train/a.mp4")
    write("videos/dev/b.mp4")

    assert "b.mp4: lies in dev" in refusal("annotate", "videos", "out", "--recipe=embedded", "--dry-run")
    with pytest.raises(InputError, match="states the split train, but the command says --split validation"):
        listed("videos", split="dev")
    Path("videos/dev").rename("videos/val")
    assert listed("videos") == {"a": "train", "b": "validation"}


def test_list_that_names_a_video_in_a_held_out_folder_elsewhere_needs_a_column() -> None:
    write("data/test/a.mp4")
    write("lists/all.csv", "video\n../data/test/a.mp4\n")

    with pytest.raises(InputError, match="column `split`"):
        listed("lists/all.csv")


@pytest.mark.parametrize(
    ("column", "values", "is_refused"),
    [
        ("subset", ("training", "testing"), True),
        ("subset", ("unlabeled", "dev"), True),
        ("phase", ("Train", "Val"), True),
        ("dataset", ("train", "test"), True),
        ("subset", ("training", "training"), False),
        ("status", ("valid", "valid"), False),
        ("topic", ("test", "walk"), False),
    ],
)
def test_other_column_with_names_of_splits_is_refused(column: str, values: tuple[str, str], is_refused: bool) -> None:
    write("a.mp4")
    write("b.mp4")
    write("list.csv", f"video,{column}\na.mp4,{values[0]}\nb.mp4,{values[1]}\n")

    if is_refused:
        with pytest.raises(InputError, match=f"the column {column} holds names of splits"):
            listed("list.csv")
    else:
        assert listed("list.csv") == {"a": "", "b": ""}


def test_unknown_name_of_a_split_is_refused() -> None:
    assert "--split exam: expected train" in refusal("annotate", ".", "out", "--recipe=embedded", "--split=exam")


@pytest.mark.slow
def test_option_moves_labeled_videos_and_holds_for_the_rest_of_its_source() -> None:
    living.put(Path("exam"), a=0, b=1)
    run_annotate("exam", Path("out"), limit=1)
    write("test.csv", "video\nexam/a.mp4\n")
    with pytest.raises(InputError, match="--split"):
        listed("test.csv")

    run_annotate("exam", Path("out"), limit=1, split="test")
    assert listed("test.csv") == {"a": "test"}
    assert listed("exam/*.mp4") == {"a": "test", "b": "test"}

    Path("exam").rename("moved")
    run_annotate("moved", Path("out"))
    assert stored("split") == {"a": "test", "b": "test"}


@pytest.mark.slow
def test_neither_a_remembered_split_nor_advice_moves_a_held_out_video() -> None:
    living.put(Path("videos"), a=0)
    run_annotate("videos", Path("out"), split="train")
    run_annotate("videos/a.mp4", Path("out"), split="test")

    Path("videos/a.mp4").rename("videos/b.mp4")
    run_annotate("videos", Path("out"))
    assert stored("split") == {"b": "test"}

    Path("videos").rename("eval")
    with pytest.raises(InputError, match="--split test") as refused:
        listed("eval")
    assert "--split train" not in str(refused.value)


def test_remembered_split_ranks_between_subfolders_and_the_name_of_the_source_folder() -> None:
    for name in ("test/a", "test/val/b", "test/dev/c", "mixed/held_d", "mixed/e"):
        write(f"{name}.mp4")
    remembered = {sources.canonical("test"): "train", sources.canonical("mixed/held_*.mp4"): "test"}
    write("out/manifest/splits.json", json.dumps(remembered))

    assert listed("test") == {"a": "train", "b": "validation", "c": "train"}
    assert listed("test/val") == {"b": "validation"}
    assert listed("mixed") == {"held_d": "test", "e": ""}
    with pytest.raises(InputError, match="--split"):
        listed("test/dev")


def test_loose_video_beside_subfolders_of_splits_is_named() -> None:
    write("test/videos/train/a.mp4")
    write("test/videos/c.mp4")

    with pytest.raises(InputError, match=r"c\.mp4: lies in the folder test.*annotate this video alone"):
        listed("test/videos")
    assert listed("test/videos/c.mp4", split="test") == {"c": "test"}


def test_advice_for_a_nested_table_keeps_the_split_of_the_folders_above_it() -> None:
    write("data/test/site/videos/a.mp4")
    write("data/test/site/videos/metadata.csv", "file_name,caption\na.mp4,A walk.\n")

    with pytest.raises(InputError, match="on its own with `--split test`"):
        listed("data")


def test_table_in_a_subfolder_is_refused_and_is_read_with_that_subfolder_as_the_source() -> None:
    write("data/test/a.mp4")
    write("data/test/metadata.csv", "file_name,caption\na.mp4,A walk.\n")

    with pytest.raises(InputError, match=r"test/metadata\.csv: lists videos"):
        listed("data")
    assert [(entry.caption, entry.split) for entry in sources.entries("data/test")] == [("A walk.", "test")]

    write("data/test/metadata.csv", "sensor,gain\nleft,2\n")
    assert listed("data") == {"a": "test"}


@pytest.mark.parametrize("source", ["videos/*.mp4", "videos/a.mp4"])
@pytest.mark.parametrize("cells", ["test,", ",1.5"])
def test_file_or_pattern_is_refused_if_the_table_beside_it_restricts_a_new_video(source: str, cells: str) -> None:
    write("videos/a.mp4")
    write("videos/b.mp4")
    write("videos/metadata.csv", f"video,split,end\na.mp4,{cells}\nb.mp4,train,\n")

    with pytest.raises(InputError, match=r"metadata\.csv: gives a\.mp4 a split or a time range"):
        listed(source)
    assert listed("videos/b.mp4") == {"b": ""}


def test_pattern_takes_the_caption_and_licence_of_a_new_video_from_the_table_beside_it() -> None:
    write("videos/a.mp4")
    write("videos/a.txt", "The table overrides this.")
    write("videos/metadata.csv", "video,caption,licence\na.mp4,A wall.,MIT\n")

    assert [(entry.caption, entry.licence) for entry in sources.entries("videos/*.mp4")] == [("A wall.", "MIT")]


def test_folder_of_frames_needs_a_rate_unless_it_is_too_short_for_a_clip() -> None:
    write_frames("walk", 17)

    with pytest.raises(InputError, match=r"walk: these frames state no frame rate.*cut\.folder_fps"):
        listed("walk")
    assert listed("walk", "cut.folder_fps=10")
    assert listed("walk", "cut.min_frames=21")
    write("list.csv", "video,fps\nwalk,10\n")
    assert listed("list.csv")


def test_npz_file_needs_a_rate_also_if_an_earlier_release_began_the_import() -> None:
    arrays = {"video": np.zeros((2, 16, 16, 3), np.uint8), "poses": np.zeros((2, 4, 4)), "intrinsics": np.ones(4)}
    np.savez("a.npz", **arrays)
    np.savez("b.npz", **arrays, fps=10)

    with pytest.raises(InputError, match=r"a\.npz: these frames state no frame rate.*source\.fps"):
        listed("npz:.")
    assert listed("npz:.", "source.fps=10").keys() == {"a", "b"}
    assert listed("npz:b.npz")

    write("out/recipe.yaml", yaml.safe_dump({"source": {"kind": "npz"}, "cut": {"folder_fps": 24.0}}))
    with pytest.raises(InputError, match="state no frame rate"):
        listed("npz:.")


@pytest.mark.parametrize(("folder_fps", "rate", "needs_redo"), [(None, 10, False), (24, 8, False), (24, 10, True)])
def test_rate_of_npz_files_can_be_added_unless_an_earlier_release_assumed_another(
    folder_fps: float | None, rate: float, needs_redo: bool
) -> None:
    recipe = recipes.annotate_recipe("embedded", ["cut.fps=8"], "npz:.")
    recipe = recipe.changed(cut=recipe.cut.changed(folder_fps=folder_fps))
    assert recipe.source is not None
    with_rate = recipe.changed(source=recipe.source.changed(fps=rate))

    assert list(find_conflicts(recipe.model_dump(mode="json"), with_rate)) == ["source.fps"] * needs_redo


@pytest.mark.parametrize("recorded", ["with a rate", "without a rate", "gone"])
def test_any_rate_can_be_added_if_an_earlier_release_had_to_assume_none(
    recorded: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    if recorded != "gone":
        np.savez("a.npz", video=np.zeros((2, 16, 16, 3), np.uint8), **{"fps": 8} if recorded == "with a rate" else {})
    write("out/recipe.yaml", yaml.safe_dump({"source": {"kind": "npz"}, "cut": {"fps": 8.0, "folder_fps": 24.0}}))
    monkeypatch.setattr(manifest, "list_files", lambda folder: ["manifest"])
    monkeypatch.setattr(manifest, "read", lambda uri: [(0, sources.Entry(uri=str(Path("a.npz").absolute())))])
    recipe = recipes.annotate_recipe("embedded", ["cut.fps=8", "cut.folder_fps=24", "source.fps=16"], "npz:.")

    assert ("source.fps" in find_changed_options("out", recipe)) == (recorded != "with a rate")


def test_worker_invents_no_rate_for_a_video_that_is_recorded_already() -> None:
    write_frames("walk", 17)
    (entry,) = sources.entries(sources.canonical("walk"))

    with pytest.raises(InputError, match="state no frame rate"):
        VideoClips(recipes.annotate_recipe("embedded", [], "walk")).cut(entry, "clips.json", lambda span: True)


def test_dataset_of_an_earlier_release_keeps_its_default_rate() -> None:
    write_frames("walk", 17)
    write("out/recipe.yaml", yaml.safe_dump({"cut": {"folder_fps": 24.0}}))

    assert listed("walk")


@pytest.mark.slow
def test_rate_can_be_given_when_a_dataset_gets_its_first_folder_of_frames() -> None:
    recipe = quick.recipe()
    recipe = recipe.changed(cut=recipe.cut.changed(folder_fps=None))
    living.put(Path("videos"), a=0)
    run_annotate("videos", Path("out"), recipe)
    write_frames("videos/walk", 12)
    with pytest.raises(InputError, match="state no frame rate"):
        run_annotate("videos", Path("out"), recipe)

    run_annotate("videos", Path("out"), recipe.changed(cut=recipe.cut.changed(folder_fps=8)))
    assert stored("fps") == {"a": 8, "walk": 8}

    with pytest.raises(InputError, match="another recipe"):
        run_annotate("videos", Path("out"), recipe.changed(cut=recipe.cut.changed(folder_fps=16)))


@pytest.mark.slow
def test_held_out_folder_takes_its_split_along_and_gives_it_to_a_video_that_is_moved_in() -> None:
    living.put(Path("data"), t=0, u=1)
    living.put(Path("exam"), a=2)
    run_annotate("data", Path("out"), split="train")
    run_annotate("exam", Path("out"), split="test")

    Path("exam").rename("data/exam")
    living.put(Path("data/exam"), b=3)
    run_annotate("data", Path("out"))
    Path("data/u.mp4").rename("data/exam/u.mp4")
    run_annotate("data", Path("out"))

    assert stored("split") == {"t": "train", "u": "test", "a": "test", "b": "test"}


@pytest.mark.slow
def test_training_subfolder_of_a_held_out_source_keeps_its_split_under_another_name() -> None:
    living.put(Path("exam/extra"), t=0)
    run_annotate("exam", Path("out"), split="test")
    run_annotate("exam/extra", Path("out"), split="train")

    Path("exam/extra").rename("exam/more")
    run_annotate("exam", Path("out"))

    assert stored("split") == {"t": "train"}


@pytest.mark.slow
def test_held_out_video_that_joins_labeled_ones_does_not_hold_out_their_folder() -> None:
    living.put(Path("data"), t=0)
    living.put(Path("exam"), a=1)
    run_annotate("data", Path("out"))
    run_annotate("exam", Path("out"), split="test")

    Path("exam/a.mp4").rename("data/a.mp4")
    Path("exam").rmdir()
    living.put(Path("data"), b=2)
    run_annotate("data", Path("out"))

    assert [name for name, split in stored("split").items() if split == "test"] == ["a"]


@pytest.mark.slow
def test_held_out_split_follows_its_own_folder_if_another_one_moves_too() -> None:
    living.put(Path("clips"), t=0)
    living.put(Path("exam"), a=1)
    run_annotate("clips", Path("out"))
    run_annotate("exam", Path("out"), split="test")

    Path("data").mkdir()
    Path("clips").rename("data/clips")
    living.put(Path("exam").rename("data/final"), b=2)
    run_annotate("data", Path("out"))

    assert {name for name, split in stored("split").items() if split == "test"} == {"a", "b"}
