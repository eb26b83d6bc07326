"""`ray_dataset` on a real Ray gives the items of `ClipDataset`. All tests share one start of Ray."""

import os
import runpy
import shutil
import sys
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from torch.utils.data import DataLoader

import worldreel
from tests.pipelines import test_weights_law
from tests.pipelines.api import law
from tests.pipelines.api.test_mixing import BATCHED, LAB, WEB, check_batches, write_shaped
from tests.pipelines.api.test_windows import write_curated
from tests.support import command
from tests.support.servers import ray_cluster
from worldreel.pipelines.api.items.labels import LABELS
from worldreel.shared import files
from worldreel.shared.errors import InputError

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning:ray.*")]  # Ray warns of itself

EXAMPLE = str(Path(__file__).parents[3] / "examples" / "train_with_ray.py")
NUM_CLIPS = 8
IDS = [f"a{number}" for number in range(NUM_CLIPS)]
CAMERAS = {"frames": 21, "labels": ["cameras"]}
STARTS = [0, 4]
"""The first frames of these windows in a clip of 25 frames."""


@pytest.fixture(scope="module", autouse=True)
def ray() -> Iterator[Any]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("GLOO_SOCKET_IFNAME", "lo")
        with ray_cluster.for_datasets() as ray:
            yield ray


def write_clips(folder: Path, prefix: str, count: int) -> Path:
    """Writes clips that differ in their frames and depth. Every other one has neither a caption nor motion labels."""
    clips = []
    for number in range(count):
        clip = test_weights_law.labels()
        rgb = np.random.default_rng([ord(prefix), number]).integers(0, 256, clip.rgb.shape, np.uint8)
        clip = clip.with_(id=f"{prefix}{number}", source=f"{prefix}{number}.mp4", rgb=rgb)
        clips.append(clip.with_(motion=None) if number % 2 else clip.with_(caption=f"clip {number}"))
    return write_curated(folder, clips)


@pytest.fixture(scope="module")
def out(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_clips(tmp_path_factory.mktemp("ray"), "a", NUM_CLIPS)


def read_expected(out: Any, epoch: int, **options: Any) -> list[dict[str, Any]]:
    dataset = worldreel.ClipDataset(out, **options)
    dataset.set_epoch(epoch)
    return list(dataset)


def assert_same_items(found: Iterable[dict[str, Any]], expected: list[dict[str, Any]]) -> None:
    """Compares the values, dtypes and shapes of items, whatever their order."""
    for item, wanted in zip(*(sorted(items, key=lambda item: item["id"]) for items in (found, expected)), strict=True):
        assert item.keys() == wanted.keys()
        for name, value in wanted.items():
            np.testing.assert_array_equal(np.asarray(item[name]), np.asarray(value), err_msg=name, strict=True)


def unbatch(batches: Iterable[dict[str, Any]]) -> list[dict[str, Any]]:
    return [dict(zip(batch, values)) for batch in batches for values in zip(*batch.values())]


def list_windows(items: Iterable[dict[str, Any]]) -> list[law.Sample]:
    return list(map(law.name_sample, items))


@pytest.mark.release
def test_every_label_of_two_folders_survives_each_way_to_iterate(
    out: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """One folder has a relative path, and the workers run in another working directory."""
    monkeypatch.setattr("worldreel.pipelines.api.ray_data._ROWS_PER_BATCH", 3)  # one batch has rows of both folders
    monkeypatch.chdir(write_clips(tmp_path / "other", "b", 2).parent)
    options = {"frames": 9, "size": (11, 13), "labels": list(LABELS), "weights": True, "seed": 3}
    expected = read_expected([out, "other"], 5, **options)

    dataset = worldreel.ray_dataset([out, "other"], epoch=5, **options)

    assert dataset.count() == len(expected) == NUM_CLIPS + 2
    rows = list(dataset.iter_rows())
    assert_same_items(rows, expected)
    assert_same_items(unbatch(dataset.iter_batches(batch_size=3)), expected)

    assert_same_items(unbatch(dataset.iter_torch_batches(batch_size=3)), expected)

    with ThreadPoolExecutor() as threads:
        first, second = threads.map(lambda share: list(share.iter_rows()), dataset.streaming_split(2, equal=True))
    law.check_pass([list_windows(first), list_windows(second)], [*IDS, "b0", "b1"])
    assert_same_items(first + second, expected)


def test_a_block_holds_one_item_and_the_context_of_the_user_is_unchanged(
    ray: Any, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With 400,000 clips, a task reads many items. Here one task reads all."""
    monkeypatch.setattr("worldreel.pipelines.engine.ray_data._MAX_TASKS", 1)
    block_size = ray.data.DataContext.get_current().target_max_block_size

    blocks = list(worldreel.ray_dataset(out, labels=["rgb"]).iter_batches(batch_size=None))

    assert sorted(block["id"].tolist() for block in blocks) == [[clip_id] for clip_id in IDS]
    assert ray.data.DataContext.get_current().target_max_block_size == block_size


def test_iterations_with_a_seed_keep_the_readers_law_even_after_a_preview(out: Path) -> None:
    dataset = worldreel.ray_dataset(out, shuffle=True, seed=1, **CAMERAS)
    dataset.take(1)
    assert dataset.context.execution_options.preserve_order  # one task at a time would keep the order anyway

    epochs = [list_windows(dataset.iter_rows()) for _ in STARTS]

    law.check_epochs([[samples] for samples in epochs], IDS, STARTS)
    stream = worldreel.stream_clips(out, shuffle=True, seed=1, **CAMERAS)
    for epoch, samples in enumerate(epochs, 1):
        stream.set_epoch(epoch)
        assert samples == list_windows(stream)


def test_a_long_seeded_epoch_has_short_tasks_in_the_same_order(out: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Each running task reads to its end while the consumer waits for an earlier one."""
    monkeypatch.setattr("worldreel.pipelines.engine.ray_data._MAX_TASKS", 1)
    monkeypatch.setattr("worldreel.pipelines.api.ray_data._PIXELS_PER_ORDERED_TASK", 2 * 21 * test_weights_law.SIDE**2)
    dataset = worldreel.ray_dataset(out, shuffle=True, seed=1, **CAMERAS)

    def add_task(row: dict[str, Any]) -> dict[str, Any]:
        return row | {"task": sys.modules["ray"].get_runtime_context().get_task_id()}

    rows = dataset.map(add_task).take_all()  # Ray runs it in the reading task

    assert list(Counter(row["task"] for row in rows).values()) == [2] * (NUM_CLIPS // 2)
    assert list_windows(rows) == list_windows(worldreel.stream_clips(out, shuffle=True, seed=1, **CAMERAS))


def test_it_is_counted_without_reading_and_gives_tensors_beside_text(out: Path, tmp_path: Path) -> None:
    expected = next(iter(DataLoader(read_expected(out, 0, seed=0, **CAMERAS), batch_size=3)))
    dataset = worldreel.ray_dataset(out, seed=0, epoch=0, **CAMERAS)

    batch = next(iter(dataset.iter_torch_batches(batch_size=3)))

    assert {name: type(value) for name, value in batch.items()} == {name: type(v) for name, v in expected.items()}
    assert_same_items(unbatch([batch]), unbatch([expected]))

    # This is a new dataset, because Ray may remember the rows of an abandoned iteration as the count.
    unread = worldreel.ray_dataset(folder := shutil.copytree(out, tmp_path / "out"), **CAMERAS)
    shutil.rmtree(folder / "shards")
    assert unread.count() == NUM_CLIPS


def test_rows_are_the_batches_of_the_other_readers(tmp_path: Path) -> None:
    folders = {write_shaped(tmp_path / "web", WEB): 2, write_shaped(tmp_path / "lab", LAB): 1}
    options = BATCHED | {"labels": ["rgb", "overlay"], "batch_size": 8, "shuffle": True}
    dataset = worldreel.ray_dataset(folders, epoch=0, **options)

    batches = list(map(worldreel.collate, dataset.iter_rows()))

    expected = list(worldreel.stream_clips(folders, **options))
    assert check_batches(batches) == check_batches(expected)
    for batch, wanted in zip(batches, expected):
        del wanted["__key__"]
        assert_same_items(unbatch([batch]), unbatch([wanted]))
    with pytest.raises(InputError, match="has a batch in each row"):
        next(iter(dataset.iter_torch_batches()))


def test_a_seeded_run_resumes_at_an_epoch(out: Path) -> None:
    dataset = worldreel.ray_dataset(out, shuffle=True, seed=1, first_epoch=5, **CAMERAS)
    stream = worldreel.stream_clips(out, shuffle=True, seed=1, **CAMERAS)
    stream.set_epoch(5)

    assert list_windows(dataset.iter_rows()) == list_windows(stream)
    with pytest.raises(InputError, match="with 50 to 60 fps"):
        worldreel.ray_dataset(out, fps=(50, 60))
    with pytest.raises(InputError, match="first_epoch=5 would have no effect"):
        worldreel.ray_dataset(out, first_epoch=5)


def test_default_iterations_show_every_window_even_on_fresh_copies(
    ray: Any, out: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`streaming_split` iterates over a copy. By chance, this test fails once in 60 million runs."""
    monkeypatch.setattr("worldreel.pipelines.engine.ray_data._MAX_TASKS", 1)
    dataset = worldreel.ray_dataset(out, **CAMERAS)

    starts = defaultdict(set)
    for _ in range(30):
        for clip_id, start in list_windows(ray.get(ray.put(dataset)).iter_rows()):
            starts[clip_id].add(start)
        if all(found == set(STARTS) for found in starts.values()):
            break

    assert starts == {clip_id: set(STARTS) for clip_id in IDS}


def test_it_outlasts_a_new_curation_but_not_a_removal(out: Path, tmp_path: Path) -> None:
    folder = shutil.copytree(out, tmp_path / "out")
    dataset = worldreel.ray_dataset(folder, **CAMERAS)

    command.worldreel("curate", folder, "--set=report.previews=0", "--set=splits.validation=0.5")
    assert len(dataset.take_all()) == NUM_CLIPS

    # `remove` logs a clip first, and may be interrupted before it rewrites the shard.
    (folder / "removed.jsonl").write_text('{"video": "a3.mp4", "clip": "a3"}\n')
    with pytest.raises(Exception, match="Create the object again"):
        dataset.take_all()
    assert "a3" not in dict(list_windows(worldreel.ray_dataset(folder, split="all", **CAMERAS).iter_rows()))


def test_workers_get_the_settings_of_a_bucket_only_while_they_read(out: Path, bucket: str) -> None:
    """Ray was started before the bucket's variables were set."""
    for path in filter(Path.is_file, out.rglob("*")):
        files.write_whole(f"{bucket}/out/{path.relative_to(out)}", path.read_bytes())
    dataset = worldreel.ray_dataset(f"{bucket}/out", seed=0, epoch=1, **CAMERAS)

    items = dataset.map(lambda item: item | {"endpoint": os.environ["AWS_ENDPOINT_URL"]}).take_all()

    assert os.environ["AWS_ENDPOINT_URL"] not in {item.pop("endpoint") for item in items}
    assert_same_items(items, read_expected(out, 1, seed=0, **CAMERAS))


@pytest.mark.release
def test_the_example_trains_with_ray_train(out: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "argv", [EXAMPLE, str(out), str(tmp_path)])
    example = runpy.run_path(EXAMPLE, run_name="__main__")

    batch = next(
        iter(
            example["dataset"].iter_torch_batches(
                batch_size=2,
            )
        )
    )
    network = torch.nn.Conv3d(3, 1, 1)
    weights = ([1.0, 0.0], [0.0, 1.0], [3.0, 0.5])
    first, second, both = (
        example["compute_loss"](network, batch | {"weight": torch.tensor(w)}).item() for w in weights
    )
    assert both == pytest.approx(3 * first + 0.5 * second)
