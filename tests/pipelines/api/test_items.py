"""Which clips `ClipDataset` and `stream_clips` give, and what their items hold."""

import itertools
import warnings

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import worldreel
from tests.pipelines import test_weights_law as law
from tests.pipelines.api.test_windows import both_loaders, write_curated
from tests.support import scene
from worldreel.shared.process import heap

pytestmark = pytest.mark.slow

NAMES_IN_THE_LAW = {"rgb": "video", "cameras": "cameras", "depth": "depth", "flow": "flow", "dynamic": "masks"}


def trusted_starts(verdict, labels):
    """The first frames of the windows of nine frames in which these labels are trusted."""
    names = [NAMES_IN_THE_LAW[label] for label in labels]
    return {start for start in range(0, 17, 4) if all(verdict.has(name, slice(start, start + 9)) for name in names)}


@both_loaders
@pytest.mark.parametrize(("seed", "labels"), [(0, ["rgb", "cameras"]), (1, ["rgb", "depth"]), (2, ["flow", "dynamic"])])
def test_partial_clips_adds_exactly_the_clips_whose_requested_labels_are_trusted(make, seed, labels, tmp_path):
    verdicts, _ = law.curate(tmp_path, seed)
    by_default = {name for name, verdict in verdicts.items() if verdict.kept_frames()}
    added = {name for name, verdict in verdicts.items() if verdict.weight and trusted_starts(verdict, labels)}
    added -= by_default

    with pytest.warns(UserWarning, match=f"partial_clips=True would add {len(added)} partly") as caught:
        assert {item["id"] for item in make(tmp_path, frames=9, labels=labels)} == by_default
    assert len(caught) == 1

    clips = make(tmp_path, frames=9, labels=labels, partial_clips=True, window="random")
    items = [item for _ in range(5) for item in clips]
    assert {item["id"] for item in items} == by_default | added
    for item in items:
        if item["id"] in added:
            assert int(item["source_frames"][0]) in trusted_starts(verdicts[item["id"]], labels)


@both_loaders
@pytest.mark.parametrize("seed", range(2))
def test_partial_clips_with_weights_gives_every_usable_clip_and_no_weight_to_an_excluded_label(make, seed, tmp_path):
    verdicts, soft = law.curate(tmp_path, seed)
    clips = make(tmp_path, frames=9, weights=True, partial_clips=True, window="random")

    items = list(clips)

    assert {item["id"] for item in items} == {name for name, verdict in verdicts.items() if verdict.weight}
    assert all(item.keys() == items[0].keys() for item in items)
    assert any(not item["camera_weight"].any() for item in items)
    for item in items:
        verdict = verdicts[item["id"]]
        frames = slice(int(item["source_frames"][0]), int(item["source_frames"][-1]) + 1)
        expected = law.weigh(verdict, frames, soft=soft)
        for name in ("depth", "dynamic", "across", "along"):
            assert np.allclose(item[f"{name}_weight"], expected[name]), (item["id"], name)
        assert bool(item["flow_weight"].any()) == verdict.has("flow", frames)
        assert bool(item["camera_weight"].any()) == verdict.has("cameras", frames)
        assert np.array_equal(item["depth"], law.labels().depth.z[frames])


def test_partial_clips_keeps_the_default_clips_and_still_warns_of_short_ones(tmp_path):
    """A clip's kept frames may lack a requested label, which then arrives masked."""
    verdicts, _ = law.curate(tmp_path, 0)
    lengths = {name: len(range(25)[v.kept_frames()]) for name, v in verdicts.items() if v.kept_frames()}

    def read(frames, weights):
        dataset = worldreel.ClipDataset(tmp_path, frames=frames, weights=weights, partial_clips=True)
        return {item["id"]: item for item in dataset}

    with pytest.warns(UserWarning, match="have fewer than 21 frames"):
        assert read(21, False).keys() == {name for name, length in lengths.items() if length >= 21}
    for name, item in read(9, True).items():
        assert name not in lengths or (
            item["depth_weight"].any() == verdicts[name].has("depth", verdicts[name].kept_frames())
        )


@pytest.mark.parametrize("weights", [False, True])
def test_the_tensors_of_an_item_can_be_changed_one_by_one(weights, tmp_path):
    """Without motion labels, several of them would otherwise be one array of zeros."""
    write_curated(tmp_path, [law.labels().with_(motion=None)])
    item = worldreel.ClipDataset(tmp_path, weights=weights)[0]
    arrays = [value.numpy() for value in item.values() if isinstance(value, torch.Tensor)]

    assert all(array.flags.c_contiguous for array in arrays)
    assert not any(np.shares_memory(*pair) for pair in itertools.combinations(arrays, 2))


def test_only_loader_workers_change_their_allocator(tmp_path, monkeypatch):
    calls = []
    monkeypatch.setattr(heap, "keep", lambda: calls.append(True))
    dataset = worldreel.ClipDataset(write_curated(tmp_path, [law.labels()]), labels=["cameras"])

    dataset[0]

    assert not calls
    loader = DataLoader(dataset, collate_fn=lambda _: len(calls), num_workers=1, multiprocessing_context="fork")
    assert list(loader) == [1]


def test_a_portrait_clip_in_a_landscape_item_gives_a_warning_about_the_crop(tmp_path):
    write_curated(tmp_path, [scene.clip("orbit", frames=5, height=48, width=32)])

    def warn(size):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            worldreel.ClipDataset(tmp_path, size=size)
        return " ".join(str(warning.message) for warning in caught)

    assert "1 of 1 clip is cropped (from 48x32 to 16x24), which removes 56% of the image" in warn((16, 24))
    assert "cropped" in warn((32, 48))
    assert "cut.height" not in warn((32, 48))
    assert "cut.height=64" in warn((64, 96))
    assert not warn((32, 32))
    assert "enlarged" in warn((48, 48))
