"""The readers offer what `train` does with its data: shares of folders, several sizes, and normalized lengths."""

import random
import runpy
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable
from dataclasses import replace
from itertools import chain
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow as pa
import pytest
import torch
import webdataset
from torchdata.stateful_dataloader import StatefulDataLoader

import worldreel
from tests.pipelines.api.test_stream import damage
from tests.pipelines.api.test_windows import both_loaders, write_curated
from tests.support import scene
from tests.support.command import worldreel as run_command
from tests.support.processes import forked
from worldreel.pipelines.api.items.plan import Plan
from worldreel.shared.clip import AnnotatedClip, Tracks
from worldreel.shared.errors import InputError
from worldreel.shared.shards.selection import read_selection, write_selection
from worldreel.train.data import targets

pytestmark = pytest.mark.slow

EXAMPLE = str(Path(__file__).parents[3] / "examples" / "train_on_a_mixture.py")
LANDSCAPE, PORTRAIT = (12, 16), (16, 12)
BATCHED = {"frames": 9, "labels": ["rgb"], "size": [LANDSCAPE, PORTRAIT], "batch_size": 3, "seed": 0}
WEB = [*(f"web-wide{number}" for number in range(7)), *(f"web-tall{number}" for number in range(4))]
LAB = ["lab-wide0", "lab-tall0"]


def write_shaped(folder: Path, names: Iterable[str]) -> Path:
    """Writes clips of 25 frames with different footage. A clip's name says its shape."""

    def make(name: str) -> AnnotatedClip:
        shape = (25, *(PORTRAIT if "tall" in name else LANDSCAPE), 3)
        rgb = np.random.default_rng(list(name.encode())).integers(0, 256, shape, np.uint8)
        return AnnotatedClip(id=name, rgb=rgb, fps=8.0, source=f"{name}.mp4", frames=np.arange(25))

    write_curated(folder, map(make, names))
    run_command("curate", folder, "--set=splits={validation: 0, test: 0}")
    return folder


@pytest.fixture(scope="module")
def web(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_shaped(tmp_path_factory.mktemp("web"), WEB)


@pytest.fixture(scope="module")
def lab(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_shaped(tmp_path_factory.mktemp("lab"), LAB)


def check_batches(batches: Iterable[dict[str, Any]]) -> list[list[str]]:
    """Asserts that each clip has the size for its shape, and returns the IDs in each batch."""
    ids = []
    for batch in batches:
        assert {PORTRAIT if "tall" in name else LANDSCAPE for name in batch["id"]} == {batch["rgb"].shape[2:4]}
        assert len(batch["id"]) == len(batch["rgb"]) == len(batch["weight"])
        ids.append(list(batch["id"]))
    return ids


@pytest.mark.parametrize("seed", range(20))
def test_a_plan_shows_every_clip_and_gives_each_folder_its_share_of_the_items_and_weights(seed: int) -> None:
    rng = random.Random(seed)
    counts = [rng.choice((1, 3, 40, 600)) for _ in range(rng.randint(1, 4))]
    shares = np.array([rng.choice((1, 2, 7)) for _ in counts], float)
    shares /= shares.sum()
    folder_of_clip = np.repeat(range(len(counts)), counts)
    size_of_clip = np.array([rng.choice((0, 0, 2)) for _ in folder_of_clip], np.uint16)
    batch_size = rng.choice((2, 5))

    plan = Plan(counts, shares.tolist(), batch_size, size_of_clip)

    batches = [plan.list_picks(plan.list_items(number, seed or None)) for number in range(len(plan))]
    assert all(len({size_of_clip[pick.clip] for pick in batch}) == 1 for batch in batches)
    assert sum(len(batch) < batch_size for batch in batches) <= len(set(size_of_clip))
    picks = [pick for batch in batches for pick in batch]
    appearances = Counter(pick.clip for pick in picks)
    assert sorted(picks) == [
        (clip, repeat, appearances[clip]) for clip in range(sum(counts)) for repeat in range(appearances[clip] or 1)
    ]
    assert np.bincount(folder_of_clip[[pick.clip for pick in picks]]) / len(picks) == pytest.approx(shares, abs=0.011)
    assert len(picks) <= max(counts / shares) * 1.01 + 100


def test_the_shares_hold_in_every_part_of_an_unshuffled_epoch() -> None:
    clips = Plan([300_000, 100_000], [0.25, 0.75]).pick(np.arange(2000))[0]

    assert np.mean(clips < 300_000) == pytest.approx(0.25, abs=0.001)
    with pytest.raises(InputError, match="Give the largest folder a larger share"):
        Plan([300_000, 10], [0.001, 0.999])


@both_loaders
def test_a_small_folder_is_repeated_with_other_windows_until_it_has_its_share(
    make: Callable, web: Path, lab: Path
) -> None:
    items = list(make({web: 1, lab: 1}, frames=5, size=(8, 8), labels=["rgb"], seed=0))

    windows, weights = defaultdict(list), defaultdict(float)
    for item in items:
        windows[item["id"]].append(int(item["source_frames"][0]))
        weights[item["id"]] += item["weight"]
    assert Counter(item["id"][:3] for item in items) == {"web": 11, "lab": 11}
    assert sorted(len(set(windows[name])) for name in LAB) == [5, 6]
    assert weights == pytest.approx(dict.fromkeys(WEB, 1) | dict.fromkeys(LAB, 5.5))
    if make is worldreel.ClipDataset:
        assert make({web: 1, lab: 1}, size=(8, 8), labels=["rgb"]).weights == [item["weight"] for item in items]


@pytest.mark.parametrize("make", [worldreel.ClipDataset, lambda *a, **k: worldreel.stream_clips(*a, shuffle=True, **k)])
def test_each_epoch_forms_other_batches_of_one_size_from_all_clips(make: Callable, web: Path) -> None:
    dataset = make(web, **BATCHED)

    epochs = []
    for epoch in range(2):
        dataset.set_epoch(epoch)
        epochs.append(check_batches(dataset))
        assert sorted(chain(*epochs[-1])) == sorted(WEB)
        assert sorted(map(len, epochs[-1])) == [1, 1, 3, 3, 3]

    assert set(map(frozenset, epochs[0])) != set(map(frozenset, epochs[1]))


def test_a_preview_costs_no_clip_without_set_epoch(web: Path) -> None:
    dataset = worldreel.ClipDataset(web, **BATCHED)
    dataset[0]

    assert sorted(chain(*check_batches(dataset))) == sorted(WEB)


def test_repeated_clips_go_on_to_their_next_windows_in_the_next_epoch(web: Path, lab: Path) -> None:
    dataset = worldreel.ClipDataset({web: 11, lab: 6}, frames=5, size=(8, 8), labels=["rgb"], seed=0)

    starts = []
    for epoch in range(2):
        dataset.set_epoch(epoch)
        starts += [int(item["source_frames"][0]) for item in dataset if item["id"] == LAB[0]]

    assert sorted(starts) == [0, 4, 8, 12, 16, 20]


def test_a_held_out_split_has_each_clip_once_in_the_same_batches(web: Path, lab: Path, tmp_path: Path) -> None:
    held_out = shutil.copytree(web, tmp_path / "web")
    rows = read_selection(held_out)
    splits = pa.repeat("validation", len(rows))
    write_selection(held_out, [rows.set_column(rows.column_names.index("split"), "split", splits)])
    dataset = worldreel.ClipDataset({held_out: 1, lab: 3}, split="validation", **BATCHED)

    epochs = []
    for epoch in range(2):
        dataset.set_epoch(epoch)
        epochs.append(check_batches(dataset))

    assert epochs[0] == epochs[1]
    assert sorted(chain(*epochs[0])) == sorted(WEB)


def test_ranks_divide_the_batches_although_they_have_other_seeds_and_previews(web: Path) -> None:
    options = BATCHED | {"batch_size": 2, "shuffle": True, "world_size": 2}

    streams = [worldreel.stream_clips(web, **options | {"seed": rank, "rank": rank}) for rank in (0, 1)]
    next(iter(streams[0]))

    first, second = map(check_batches, streams)

    assert len(first) == len(second) == 3
    assert sorted(chain(*first, *second)) == sorted(WEB)


@pytest.mark.filterwarnings("ignore:'set_vital' is deprecated")
def test_a_stream_of_mixed_batches_resumes_unless_the_shares_have_changed(
    web: Path, lab: Path, caplog: pytest.LogCaptureFixture
) -> None:
    def load(shares: tuple[int, int]) -> StatefulDataLoader:
        stream = worldreel.stream_clips(dict(zip((web, lab), shares)), shuffle=True, **BATCHED)
        return StatefulDataLoader(stream, batch_size=None)

    loader = load((1000, 1000))
    batches = iter(loader)
    next(batches)
    state = loader.state_dict()
    resumed, changed = load((1, 1)), load((1000, 1001))
    resumed.load_state_dict(state)
    changed.load_state_dict(state)

    assert check_batches(resumed) == check_batches(batches)
    assert "begins again" not in caplog.text
    next(iter(changed))
    assert "begins again" in caplog.text


def test_a_damaged_clip_is_replaced_by_one_of_its_size(web: Path, tmp_path: Path) -> None:
    damaged = {"web-tall0", "web-tall1", "web-wide3"}
    stream = worldreel.stream_clips(
        damage(web, tmp_path, damaged, "rgb"), handler=webdataset.ignore_and_continue, **BATCHED
    )

    ids = list(chain(*check_batches(stream)))

    assert (len(ids), set(ids)) == (len(WEB), set(WEB) - damaged)


@both_loaders
@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"size": [LANDSCAPE, PORTRAIT]}, "pass batch_size to this reader"),
        ({"size": []}, "expected a height and a width"),
        ({"size": (0, 4)}, "expected a height and a width"),
        ({"batch_size": 0}, "whole number above 0"),
        ({"normalize": True}, "would have no effect"),
    ],
)
def test_arguments_that_cannot_work_are_refused(make: Callable, options: dict, message: str, web: Path) -> None:
    with pytest.raises(InputError, match=message):
        make(web, labels=["rgb"], **options)


def test_one_size_warns_of_cropped_clips_and_batches_have_no_weights(web: Path) -> None:
    with pytest.warns(UserWarning, match="4 of 11 clips are cropped.*pass a list of sizes and a `batch_size`"):
        dataset = worldreel.ClipDataset(web, labels=["rgb"], batch_size=4)

    assert [batch["rgb"].shape[:4] for batch in dataset] == [(count, 25, *LANDSCAPE) for count in (4, 4, 3)]
    with pytest.raises(InputError, match="multiply each item's loss"):
        assert dataset.weights


@pytest.mark.parametrize("weights", [False, True])
def test_normalized_lengths_are_those_of_the_trainer_whatever_the_labels(weights: bool, tmp_path: Path) -> None:
    clip = scene.clip("follow", frames=9, height=32, width=48, focal=45.0)
    confidence = np.where(clip.depth.z > np.median(clip.depth.z), 0.25, 1).astype(np.float32)
    points, seen = clip.pointmap()[:, 16, 16:32], np.ones((9, 16), bool)
    tracks = Tracks(p_world=points, visible=seen, valid=seen, source="test")
    out = write_curated(tmp_path, [clip.with_(depth=replace(clip.depth, confidence=confidence), tracks=tracks)])
    sample = targets.from_clip(next(worldreel.read_clips(out)), 9, 32, 32)
    run_command("curate", out, "--set=pixels.min_confidence=0.5")
    lengths = ["depth", "points", "scene_flow", "key_scene_flow", "tracks"]

    def read(*labels: str, normalize: bool = True) -> dict[str, Any]:
        return worldreel.ClipDataset(out, size=(32, 32), labels=labels, weights=weights, normalize=normalize)[0]

    item, stored = (read("cameras", "flow", *lengths, normalize=normalize) for normalize in (True, False))

    assert item["scale"] == read("scene_flow")["scale"] == pytest.approx(float(sample.scale))
    assert item["scale"] > 2
    with torch.autocast("cpu"):
        assert read("depth")["scale"] == item["scale"]
    torch.testing.assert_close(item["world_from_cam"][::4], sample.world_from_cam)
    for name in lengths:
        assert stored[name].any()
        torch.testing.assert_close(item[name] * item["scale"], stored[name])
    assert torch.equal(item["flow"], stored["flow"])
    if weights:
        assert item["points"][::4].norm(dim=-1)[item["points_valid"][::4]].mean() == pytest.approx(1, abs=0.01)


def test_the_example_trains_on_two_ranks_with_shares_rates_shapes_and_weights(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def make(name: str) -> AnnotatedClip:
        height, width = (64, 48) if "tall" in name else (48, 64)
        clip = scene.clip("lateral", frames=9, height=height, width=width)
        return clip.with_(id=name, source=name, fps=24.0 if "fast" in name else 8.0)

    names = {"web": ["web-wide0", "web-wide1", "web-tall", "web-fast"], "lab": ["lab-wide", "lab-tall"]}
    folders = [str(write_curated(tmp_path / folder, map(make, clips))) for folder, clips in names.items()]
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    options = ["--nproc-per-node=2", "--rdzv-backend=c10d", "--rdzv-endpoint=127.0.0.1:0", "--local-addr=127.0.0.1"]
    options += ["--start-method=fork", "--run-path", EXAMPLE, *folders]

    stdout, _ = forked.run_script(f"from torch.distributed import run; run.main({options})", tmp_path)

    steps = [line.split() for line in stdout.splitlines() if line.startswith("epoch ")]
    assert set(Counter((epoch, rank) for _, epoch, _, rank, *_ in steps).values()) == {len(steps) // 4}
    shown = [(size, name) for *_, size, ids, _, _ in steps for name in ids.split(",")]
    kept = (name for clips in names.values() for name in clips if "fast" not in name)
    assert set(shown) == {("64x48" if "tall" in name else "48x64", name) for name in kept}
    assert np.mean([name.startswith("web") for _, name in shown]) == pytest.approx(0.75, abs=0.1)

    compute_loss = runpy.run_path(EXAMPLE)["compute_loss"]
    batch = worldreel.ClipDataset(folders[0], size=(48, 48), weights=True, batch_size=2)[0]
    network = torch.nn.Conv3d(3, 3, 1)
    unweighted = {name: torch.zeros_like(batch[name]) for name in ("depth_weight", "flow_weight")}
    assert compute_loss(network, batch | unweighted) == 0 < compute_loss(network, batch)
    assert compute_loss(network, batch | {"weight": 2 * batch["weight"]}) == 2 * compute_loss(network, batch)
