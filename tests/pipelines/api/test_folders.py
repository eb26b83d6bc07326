"""The readers mix dataset folders as the trainer does, and `read_clip` finds a clip in them."""

from collections import Counter
from collections.abc import Callable
from pathlib import Path

import numpy as np
import pytest

import worldreel
from tests.pipelines import test_weights_law as law
from tests.pipelines.api.test_windows import both_loaders, write_curated
from tests.support.curation import ALL, curate_recipe
from worldreel.curate import select
from worldreel.curate.checks import Checks
from worldreel.curate.corpus.footage import datasets
from worldreel.pipelines.api.folders import list_folders
from worldreel.shared import shards
from worldreel.shared.errors import InputError

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*the reader leaves out")]


def write_shards(folder: Path, splits: dict[str, str]) -> Path:
    """Writes a shard for each clip. IDs that begin with the same word show the same footage."""
    for name, split in splits.items():
        footage = name.split("-")[0]
        rgb = np.random.default_rng(list(footage.encode())).integers(0, 256, law.labels().rgb.shape, np.uint8)
        clip = law.labels().with_(id=name, rgb=rgb, source=f"/videos/{name}.mp4", flow=None, motion=None)
        row = shards.index_row(clip, dataset=footage[0]) | {"split": split, "source_sha256": footage}
        shards.write_shard(folder / "shards", name, [(name, shards.encode(clip, shards.Store()), row)])
    return folder


def write(folder: Path, splits: dict[str, str], *options: str, **marks: str) -> Path:
    write_shards(folder, splits)
    no_checks = [f"checks.{name}=null" for name in Checks.model_fields]
    select.curate(str(folder), curate_recipe(ALL, ["duplicates=null", *no_checks, *options]), marks=marks)
    return folder


@pytest.fixture(scope="module")
def folders(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    root = tmp_path_factory.mktemp("folders")
    first = write(root / "a", {"held": "test", "exam": "test", "dropped": "train", "both": "train"}, dropped="drop")
    (first / "removed.jsonl").write_text('{"video": "v.mp4", "sha256": "gone", "clips": ["gone"]}')
    copies = {"held-train": "train", "exam-test": "test", "dropped-test": "test", "gone-train": "train"}
    return [first, write(root / "b", copies | {"both": "train", "own": "train"}, "pixels.min_confidence=0.5")]


@pytest.mark.parametrize("make", [worldreel.ClipDataset, worldreel.stream_clips, worldreel.read_clips])
def test_footage_that_one_folder_withholds_is_not_read_from_another(make: Callable, folders: list[Path]) -> None:
    def read(out: list[Path], split: str) -> list[str]:
        clips = make(out, split=split, labels=["cameras"])
        return sorted(clip["id"] if isinstance(clip, dict) else clip.id for clip in clips)

    with pytest.warns(UserWarning, match="leaves out 2 clips. For example, gone-train shows footage of gone"):
        assert read(folders, "train") == ["both", "both", "own"]
    assert read(folders, "all") == ["both", "both", "exam", "exam-test", "held", "own"]
    assert read(folders[1:] * 2, "train") == ["both", "gone-train", "held-train", "own"]


def test_a_folder_that_is_not_curated_holds_out_the_splits_that_came_with_its_videos(tmp_path: Path) -> None:
    folders = [
        write_shards(tmp_path / "a", {"held": "test", "both": "train"}),
        write_shards(tmp_path / "b", {"held-train": "train", "both-train": "train"}),
    ]

    assert [clip.id for clip in worldreel.read_clips(folders, split="train", labels=[])] == ["both", "both-train"]
    with pytest.raises(InputError, match="shows footage of held, which is in the split test"):
        worldreel.read_clip(folders, "held-train")


def list_read(folders: list[Path]) -> list[str]:
    return [clip.id for clip in worldreel.read_clips(folders, split="train", labels=[])]


def test_a_mixture_is_searched_again_only_after_a_change(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    searches = []
    search = datasets._search
    monkeypatch.setattr(datasets, "_search", lambda *arguments: searches.append(1) or search(*arguments))
    first = write(tmp_path / "a", {"held": "test", "x": "train"})
    second = write(tmp_path / "b", {"held-b": "train", "x-b": "train", "y-b": "train", "z-b": "train"})
    folders = [first, second, write(tmp_path / "c", {"own": "train"})]

    assert list_read(folders) == list_read(folders[::-1]) == ["x", "x-b", "y-b", "z-b", "own"]
    assert len(worldreel.ClipDataset(folders, labels=["cameras"])) == 5
    assert len(searches) == 1

    write(first, {}, x="drop")
    assert list_read(folders) == ["y-b", "z-b", "own"]
    (first / "removed.jsonl").write_text('{"video": "v.mp4", "sha256": "y", "clips": ["y"]}')
    assert list_read(folders) == ["z-b", "own"]

    (stored,) = tmp_path.glob("cache/worldreel/searches/*")
    stored.write_text(stored.read_text().replace("y-b", "z-b"))
    assert list_read(folders) == ["z-b", "own"]
    monkeypatch.setenv("XDG_CACHE_HOME", str(stored))  # no folder can be made there
    assert list_read(folders) == ["z-b", "own"]


def test_a_stored_search_follows_the_index_of_a_folder_that_is_not_curated(tmp_path: Path) -> None:
    folders = [write_shards(tmp_path / "a", {"held": "test"}), write_shards(tmp_path / "b", {"x-b": "train"})]
    assert list_read(folders) == ["x-b"]
    write_shards(folders[0], {"x": "test", "y": "train"})
    assert list_read(folders) == ["y"]


def test_a_mixture_keeps_the_verdicts_within_a_folder_and_looks_past_them(tmp_path: Path) -> None:
    """`duplicates=null` lets the training clips pass, although their own folder holds out their footage."""
    first = write(tmp_path / "a", {"x": "test", "x-train": "train", "y": "test", "y-train": "train"})
    assert list_read([first, write(tmp_path / "b", {"y-b": "test"})]) == ["x-train"]


def test_each_folder_keeps_its_pixel_filter_and_its_place_in_any_list(folders: list[Path]) -> None:
    depth = law.labels().depth
    for out in (folders, folders[::-1]):
        counts = [int(item["depth"].count_nonzero()) for item in worldreel.ClipDataset(out, labels=["depth"])]
        assert counts == [depth.valid.sum(), *[(depth.valid & (depth.confidence >= 0.5)).sum()] * 2]


@both_loaders
def test_an_item_has_its_sampling_weight_under_its_folders_mixture(make: Callable, tmp_path: Path) -> None:
    """One clip of the dataset `x` is withheld, so the other must take its share."""
    mixed = write(tmp_path / "a", dict.fromkeys(["x1", "x2", "y1"], "train"), "mixture={x: 3, y: 1}")
    other = write(tmp_path / "b", {"x2-copy": "test", "z1": "train"})

    weights = {item["id"]: item["weight"] for item in make([mixed, other], labels=["cameras"])}

    assert weights.keys() == {"x1", "y1", "z1"}
    assert (weights["x1"] / weights["y1"], weights["z1"]) == pytest.approx((3, 1))
    assert sorted(worldreel.ClipDataset([mixed, other], labels=["cameras"]).weights) == sorted(weights.values())


@both_loaders
def test_by_default_only_training_clips_change_their_window(make: Callable, folders: list[Path]) -> None:
    dataset = make(folders[0], split="all", frames=21, labels=["cameras"])
    starts = {(item["id"], int(item["source_frames"][0])) for _ in range(2) for item in dataset}
    assert starts == {("held", 0), ("exam", 0), ("both", 0), ("both", 4)}


def test_an_empty_list_is_refused() -> None:
    with pytest.raises(InputError, match="list of dataset folders is empty"):
        worldreel.ClipDataset([])


def test_read_clip_needs_no_other_clip(tmp_path: Path) -> None:
    write(tmp_path, {"a": "train", "b": "test"}, "pixels.min_confidence=0.5")
    damaged = tmp_path / "shards" / "a.tar"
    damaged.write_bytes(bytes(damaged.stat().st_size))

    whole, kept = (worldreel.read_clip(tmp_path, "b", kept=kept, labels=["depth"]) for kept in (False, True))

    assert (whole.id, whole.cameras) == ("b", None)
    assert 0 < kept.depth.valid.sum() < whole.depth.valid.sum()


def test_read_clip_says_why_a_clip_cannot_be_read(folders: list[Path]) -> None:
    assert worldreel.read_clip(folders, "own").id == "own"
    for clip_id, reason in {
        "typo": "no labeled clip with the ID 'typo'",
        "dropped": "was dropped by a filter, a review",
        "gone": "was removed from",
        "held-train": "shows footage of held, which is in the split test",
    }.items():
        with pytest.raises(InputError, match=reason):
            worldreel.read_clip(folders, clip_id)


@pytest.mark.parametrize("make", [worldreel.ClipDataset, worldreel.stream_clips])
def test_weights_give_each_folder_its_share_and_keep_its_own_mixture(make: Callable, tmp_path: Path) -> None:
    web = write(tmp_path / "web", dict.fromkeys(["a1", "a2", "a3", "b1"], "train"), "mixture={a: 1, b: 2}")
    lab = write(tmp_path / "lab", dict.fromkeys(["c1", "c2"], "train"))

    weights = Counter()
    for item in make({web: 1, str(lab): 3}, labels=["cameras"]):
        weights[item["id"]] += item["weight"]

    shares = {name: weight / sum(weights.values()) for name, weight in weights.items()}
    expected = dict.fromkeys(["a1", "a2", "a3"], 1 / 36) | {"b1": 1 / 6, "c1": 3 / 8, "c2": 3 / 8}
    assert shares == pytest.approx(expected)


def test_shares_that_cannot_hold_are_refused(folders: list[Path], tmp_path: Path) -> None:
    first = folders[0]
    with pytest.raises(InputError, match="no effect on this function"):
        list_folders({first: 1})  # as `read_clips` does, whose types the tests would refuse first
    for shares in ({first: 0}, {first: 1, f"{first}/": 2}):
        with pytest.raises(InputError, match="expected one number above 0 for each folder"):
            worldreel.ClipDataset(shares)
    with pytest.raises(InputError, match="exam: has a share, but no clip"):
        worldreel.ClipDataset({first: 1, write(tmp_path / "exam", {"x": "test"}): 1}, labels=["cameras"])


@pytest.mark.parametrize("make", [worldreel.ClipDataset, worldreel.stream_clips])
def test_clips_are_chosen_by_their_frame_rate(make: Callable, tmp_path: Path) -> None:
    clip = law.labels().with_(depth=None, flow=None, motion=None)
    out = write_curated(tmp_path, (clip.with_(id=f"at{round(fps)}", fps=fps) for fps in (8.0, 12.0, 23.976, 30.0)))

    def read(fps: object) -> list[str]:
        return sorted(item["id"] for item in make(out, fps=fps, labels=["cameras"]))

    assert read((8, 12)) == ["at12", "at8"]
    assert read((24, 24)) == ["at24"]
    with pytest.raises(InputError, match="of 0 kept clips in the split train with 50 to 60 fps"):
        read((50, 60))
    with pytest.raises(InputError, match="expected the lowest and the highest"):
        read((12, 8))
