"""The data loader's batches are compared with clips that are read directly."""

import multiprocessing
import os
import shutil
import signal
import sys
import threading
from dataclasses import fields, replace
from types import SimpleNamespace
from typing import ClassVar

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest
import torch

from tests.support import scene
from worldreel.shared import files, shards
from worldreel.shared.errors import InputError
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.shards.selection import SELECTION
from worldreel.train.config import Decoder, Decoding, Generator, Joint, Reading, Size
from worldreel.train.data import reader
from worldreel.train.data.clips import Selection
from worldreel.train.data.sample import prompt
from worldreel.train.data.shard_cache import ShardCache
from worldreel.train.data.stream import Stream
from worldreel.train.data.targets import from_clip
from worldreel.train.loss import Term

SIZE = Size(frames=17, height=48, width=64)
SHORT = Size(frames=9, height=32, width=48)
NO_WORKERS = Reading(workers=0, threads=2, ahead=1)


ALL = ("train", "validation")


def samples(root, stream, *, stage=None, config=NO_WORKERS, first=0, last=3, micro=1, rank=0, world=1):
    """Builds the dataset of one rank's micro-batches for the steps from `first` up to `last`."""
    return reader.Samples(
        stream,
        str(root),
        [stage or Joint()],
        config,
        first_step=first,
        last_step=last,
        micro_batch=micro,
        rank=rank,
        world=world,
    )


def collect_samples(loaded):
    """Returns the clip ID and all tensors of every sample in the batches, by its position in the stream."""
    by_position = {}
    for micro_batch in loaded:
        for row, position in enumerate(micro_batch.positions):
            tensors = [
                v
                for f in fields(micro_batch.batch)
                if isinstance(v := getattr(micro_batch.batch, f.name), torch.Tensor)
            ]
            by_position[position] = (micro_batch.batch.ids[row], [tensor[row] for tensor in tensors])
    return by_position


def assert_same(left, right):
    assert left.keys() == right.keys()
    for position, (name, tensors) in left.items():
        assert right[position][0] == name
        assert all(torch.equal(a, b) for a, b in zip(tensors, right[position][1], strict=True))


def test_loaded_samples_equal_those_built_directly_from_their_clips(root):
    stream = Stream(root, batch=6, sizes=[SIZE], splits=ALL)
    rows = {row["clip_id"]: row for row in pq.read_table(root / "selection.parquet").to_pylist()}

    (loaded,) = reader.batches(samples(root, stream, last=1, micro=6))

    assert sorted(loaded.batch.ids) == sorted(rows)
    for row, name in enumerate(loaded.batch.ids):
        expected = from_clip(shards.read_clip(root, rows[name], Joint().parts), 17, 48, 64)
        assert torch.equal(loaded.batch.points[row], expected.points)
        assert torch.equal(loaded.batch.rgb[row], expected.rgb)
        assert loaded.batch.captions[row] == prompt(rows[name]["caption"], rows[name]["fps"])


class Instances(Term):
    parts: ClassVar[frozenset[str]] = Term.parts | {"motion.instances"}


class WithInstanceLoss(Decoding):
    instances: Instances = Instances()


def test_instance_ids_are_loaded_only_if_a_loss_asks_for_them(root):
    stream = Stream(root, batch=1, sizes=[SIZE], splits=ALL)
    rows = {row["clip_id"]: row for row in pq.read_table(root / "selection.parquet").to_pylist()}

    with_loss, without_loss = (
        samples(root, stream, stage=Decoder(decoding=decoding))[0].batch
        for decoding in (WithInstanceLoss(), Decoding())
    )

    truth = shards.read_clip(root, rows[with_loss.ids[0]]).motion.instances[::4]
    assert truth.any()
    assert sorted(with_loss.instances.unique().tolist()) == sorted(set(truth.ravel().tolist()))
    assert with_loss.has_instances
    assert not without_loss.has_instances
    assert not without_loss.instances.any()
    assert torch.equal(with_loss.points, without_loss.points)


def test_corrected_caption_in_the_selection_overrides_the_one_in_the_shard(root):
    table = pq.read_table(root / "selection.parquet")
    corrected = pa.array(["corrected"] * len(table))
    table = table.set_column(table.column_names.index("caption"), "caption", corrected)
    stream = Stream(table, sizes=[SHORT], splits=ALL)
    assert reader.read(stream, str(root), ("rgb",), NO_WORKERS, [0]).batch.captions[0].startswith("corrected")


def test_a_selection_knows_whether_any_clip_has_a_caption(root):
    assert Selection(root).has("caption")
    table = pq.read_table(root / "selection.parquet")
    column = table.column_names.index("caption")
    for nothing in ("", None):
        captions = pa.array([nothing] * len(table), pa.string())
        assert not Selection(table.set_column(column, "caption", captions)).has("caption")


def test_prompt_names_the_frame_rate_unless_it_is_the_default():
    assert prompt("a room", 8.0) == "a room"
    assert prompt("a room", 23.976) == "a room (24 frames a second)"
    assert prompt("", 15.0) == "(15 frames a second)"


@pytest.mark.slow
@pytest.mark.parametrize(("world", "micro"), [(2, 1), (4, 1), (2, 2), (1, 2)])
def test_global_batch_does_not_depend_on_world_size_or_micro_batch_size(root, world, micro):
    stream = Stream(root, seed=5, batch=4, sizes=[SHORT], splits=ALL)

    single_rank = collect_samples(reader.batches(samples(root, stream)))
    ranks = [
        collect_samples(reader.batches(samples(root, stream, micro=micro, rank=r, world=world))) for r in range(world)
    ]

    assert sum(len(rank_samples) for rank_samples in ranks) == len(single_rank) == 12
    assert_same({position: sample for rank_samples in ranks for position, sample in rank_samples.items()}, single_rank)


@pytest.mark.slow
def test_worker_processes_yield_the_same_samples_as_in_process_loading(root):
    """Loading starts within the first of three epochs, and no sample may be lost at an epoch's end."""
    stream = Stream(root, seed=5, batch=2, sizes=[SHORT], splits=ALL)
    in_process = collect_samples(reader.batches(samples(root, stream, first=1, last=9)))

    config = Reading(workers=2, threads=2, prefetch=2, ahead=2)
    from_workers = collect_samples(reader.batches(samples(root, stream, first=1, last=9, config=config)))

    assert list(from_workers) == list(range(2, 18))
    assert_same(from_workers, in_process)


def test_fetcher_reads_only_the_byte_ranges_of_the_requested_labels(root, monkeypatch):
    ranges = []
    read_up_to = files.read_up_to
    monkeypatch.setattr(files, "read_up_to", lambda *a: ranges.append(a[1:]) or read_up_to(*a))
    stream = Stream(root, batch=1, sizes=[SIZE], splits=ALL)
    row = stream.row(stream[0])
    size_of = {part["name"]: part["size"] for part in row["parts"]}

    bytes_by_member_count = {}
    for parts in (Generator().parts, Joint().parts, {"cameras"}):
        ranges.clear()
        members = reader.Fetcher(str(root), NO_WORKERS, frozenset(parts))(stream[0], row).members
        bytes_by_member_count[len(members)] = sum(length for _, length in ranges)

    assert min(bytes_by_member_count) == 2  # cameras and json
    assert bytes_by_member_count[2] <= size_of["cameras.npz"] + size_of["json"] + 2 * 1024 < sum(size_of.values()) / 5


@pytest.fixture
def damaged(root, tmp_path):
    """Returns a copy of the dataset in which one byte of a clip's depth is flipped, and that clip's ID."""
    copy = tmp_path / "damaged"
    shutil.copytree(root, copy)
    row = pq.read_table(copy / "selection.parquet").to_pylist()[1]
    depth = next(part for part in row["parts"] if part["name"].startswith("depth"))
    with (copy / row["shard"]).open("r+b") as file:
        file.seek(depth["offset"] + depth["size"] // 2)
        byte = file.read(1)[0]
        file.seek(-1, 1)
        file.write(bytes([byte ^ 0xFF]))
    return copy, row["clip_id"]


def test_corrupt_sample_gets_zero_weight_and_leaves_the_other_samples_unchanged(root, damaged):
    folder, clip_id = damaged
    stream = Stream(folder, seed=5, batch=3, sizes=[SHORT], splits=ALL)
    undamaged = collect_samples(reader.batches(samples(root, stream, last=4)))

    loaded = list(reader.batches(samples(folder, stream, last=4)))

    failures = [failure for micro_batch in loaded for failure in micro_batch.failures]
    assert [failure.clip_id for failure in failures] == [clip_id, clip_id]  # twelve draws are two epochs of six
    assert all(folder.name in f.reason or "depth" in f.reason for f in failures)
    assert all("corrupt" in failure.reason for failure in failures)

    bad_positions = {failure.position for failure in failures}
    weights = {micro_batch.positions[0]: float(micro_batch.batch.weight[0]) for micro_batch in loaded}
    assert weights == {position: float(position not in bad_positions) for position in range(12)}

    good_samples = {
        position: sample for position, sample in collect_samples(loaded).items() if position not in bad_positions
    }
    assert_same(good_samples, {position: undamaged[position] for position in good_samples})


def test_samples_of_a_missing_shard_are_reported_and_get_zero_weight(root, tmp_path):
    copy = tmp_path / "torn"
    shutil.copytree(root, copy)
    (copy / "shards" / "a-000000.tar").unlink()
    stream = Stream(copy, batch=6, sizes=[SHORT], splits=ALL)

    (loaded,) = reader.batches(samples(copy, stream, last=1, micro=6))

    assert len(loaded.failures) == 3
    assert float(loaded.batch.weight.sum()) == 3


def test_loader_raises_programming_errors_instead_of_treating_them_as_bad_data(root, monkeypatch):
    monkeypatch.setattr(reader, "from_clip", lambda *_, **__: {}["no such thing"])
    with pytest.raises(KeyError, match="no such thing"):
        next(reader.batches(samples(root, Stream(root, batch=1, sizes=[SHORT], splits=ALL))))


@pytest.mark.slow
def test_long_clips_are_sampled_at_every_valid_start_frame(root):
    """A sample of 9 frames can start at frame 0, 4 or 8 of a clip of 17."""
    stream = Stream(root, seed=1, batch=1, sizes=[SHORT], splits=ALL)
    rows = {row["clip_id"]: row for row in pq.read_table(root / "selection.parquet").to_pylist()}

    starts = []
    for position, (name, tensors) in collect_samples(reader.batches(samples(root, stream, last=18))).items():
        clip = shards.read_clip(root, rows[name], Joint().parts)
        matching = [
            start for start in (0, 4, 8) if torch.equal(from_clip(clip, 9, 32, 48, start=start).rgb, tensors[0])
        ]
        assert len(matching) == 1, position
        starts.extend(matching)

    assert set(starts) == {0, 4, 8}


@pytest.mark.slow
def test_keeping_samples_in_memory_reads_each_clip_once_and_changes_no_batch(root, monkeypatch):
    stream = Stream(root, batch=2, sizes=[SIZE], splits=ALL)  # clips as long as the size, so all start at frame 0
    expected = collect_samples(reader.batches(samples(root, stream, last=9)))
    reads: list[str] = []
    read = reader.Fetcher.__call__
    monkeypatch.setattr(
        reader.Fetcher, "__call__", lambda self, draw, row: reads.append(row["clip_id"]) or read(self, draw, row)
    )
    keeping = NO_WORKERS.model_copy(update={"keep": True})

    assert_same(collect_samples(reader.batches(samples(root, stream, config=keeping, last=9))), expected)
    assert len(reads) == len(set(reads)) == stream.num_clips


def test_keeping_samples_on_the_device_is_rejected_with_worker_processes():
    with pytest.raises(ValueError, match="set workers=0"):
        Reading(keep=True, workers=1)


@pytest.mark.slow
@pytest.mark.parametrize(("memory_gb", "fits"), [(1.0, True), (1e-6, False)])
def test_memory_cache_changes_no_batch_and_decodes_each_clip_once_if_all_fit(root, monkeypatch, memory_gb, fits):
    stream = Stream(root, batch=2, sizes=[SHORT], splits=ALL)
    expected = collect_samples(reader.batches(samples(root, stream, last=9)))
    decoded: list[str] = []
    decode = shards.decode
    monkeypatch.setattr(shards, "decode", lambda name, *rest: decoded.append(name) or decode(name, *rest))
    cached = samples(root, stream, config=NO_WORKERS.changed(memory_gb=memory_gb), last=9)

    assert_same(collect_samples(reader.batches(cached)), expected)
    assert len(decoded) == (stream.num_clips if fits else 18)


@pytest.mark.slow
def test_disk_cache_repairs_truncated_entries_and_works_after_the_shards_are_deleted(root, tmp_path):
    copy = tmp_path / "copy"
    shutil.copytree(root, copy)
    stream = Stream(copy, batch=6, sizes=[SHORT], splits=ALL)
    config = NO_WORKERS.model_copy(update={"cache": str(tmp_path / "cache")})
    first = collect_samples(reader.batches(samples(copy, stream, last=1, micro=6, config=config)))

    for path in sorted((tmp_path / "cache").iterdir())[:1]:
        path.write_bytes(path.read_bytes()[:-2000])  # a torn file is read again from its shard
    after_truncation = collect_samples(reader.batches(samples(copy, stream, last=1, micro=6, config=config)))

    for tar in (copy / "shards").glob("*.tar"):
        tar.unlink()
    without_shards = collect_samples(reader.batches(samples(copy, stream, last=1, micro=6, config=config)))

    assert_same(first, after_truncation)
    assert_same(first, without_shards)


def test_disk_cache_evicts_least_recently_used_files_to_stay_within_its_limit(tmp_path):
    cache = ShardCache(tmp_path, 100_000)

    for number in range(30):
        cache.put(f"{number:02d}.clip", "x", {"json": bytes(7000)})
        cache.get("00.clip")

    remaining = sorted(path.name for path in tmp_path.iterdir())
    assert 70_000 < sum(path.stat().st_size for path in tmp_path.iterdir()) <= 100_000
    assert "00.clip" in remaining  # used last, though written first
    assert "29.clip" in remaining


def test_loading_a_batch_prefetches_the_next_ones_once_each_in_background_threads(root, monkeypatch):
    reads = []
    read_members = reader.shards.read_members

    def spy(root, row, parts):
        reads.append((row["clip_id"], threading.current_thread() is threading.main_thread()))
        return read_members(root, row, parts)

    monkeypatch.setattr(reader.shards, "read_members", spy)
    stream = Stream(root, batch=1, sizes=[SHORT], splits=ALL)
    dataset = samples(root, stream, last=6, config=Reading(workers=0, threads=3, ahead=3))

    dataset[0]
    dataset._pool.shutdown(wait=True)

    assert sorted(reads) == sorted((stream[position].clip_id, False) for position in range(4))


class Dying(reader.Samples):
    def __getitem__(self, item):
        os._exit(9)


class Unsendable(reader.Samples):
    """A dataset whose items a worker cannot send to the trainer, as if shared memory were full."""

    def __getitem__(self, item):
        return threading.Lock()


@pytest.mark.slow
def test_loader_raises_instead_of_hanging_if_a_worker_cannot_send_its_batch(root):
    stream = Stream(root, batch=1, sizes=[SHORT], splits=ALL)
    dataset = Unsendable(
        stream, str(root), [Joint()], Reading(workers=1, threads=1), first_step=0, last_step=3, micro_batch=1
    )

    with pytest.raises(InputError, match=r"a decoding worker could not send a batch .*cannot pickle '_thread.lock'"):
        next(reader.batches(dataset))


class HungUp(reader.Samples):
    """A worker whose terminal is lost."""

    def __getitem__(self, item):
        os.kill(os.getpid(), signal.SIGHUP)
        return super().__getitem__(item)


def one_batch(kind, root):
    stream = Stream(root, batch=1, sizes=[SHORT], splits=ALL)
    return kind(stream, str(root), [Joint()], Reading(workers=1, threads=1), first_step=0, last_step=1, micro_batch=1)


class Faulty(reader.Samples):
    """The first item raises an error, and the worker then gets stuck while it prefetches the second."""

    def __len__(self):
        return 2

    def __getitem__(self, item):
        if item:
            threading.Event().wait(30)
        raise KeyError("a plug-in's bug")


@pytest.mark.slow
def test_no_loader_worker_outlives_an_error_whose_traceback_is_still_held(root):
    others = set(multiprocessing.active_children())

    with pytest.raises(KeyError) as held:
        next(reader.batches(one_batch(Faulty, root)))

    survivors = set(multiprocessing.active_children()) - others
    assert not survivors, held


@pytest.mark.slow
def test_loader_worker_survives_sighup(root):
    assert [loaded.failures for loaded in reader.batches(one_batch(HungUp, root))] == [()]


@pytest.mark.slow
@pytest.mark.fresh_workers
def test_loader_workers_send_batches_even_if_tmpdir_is_too_long_for_a_socket(root, tmp_path, monkeypatch):
    folder = tmp_path / ("long" * 30)
    folder.mkdir()
    monkeypatch.setenv("TMPDIR", str(folder))
    monkeypatch.delitem(multiprocessing.current_process()._config, "tempdir", raising=False)  # that of earlier tests
    assert [loaded.failures for loaded in reader.batches(one_batch(reader.Samples, root))] == [()]


@pytest.mark.slow
def test_loader_suggests_a_main_guard_if_a_worker_dies_at_startup(root, tmp_path, monkeypatch):
    script = tmp_path / "script.py"
    script.write_text("raise SystemExit(3)")
    monkeypatch.setitem(sys.modules, "__main__", SimpleNamespace(__spec__=None, __file__=str(script)))
    dataset = one_batch(reader.Samples, root)
    dataset.ballast = bytes(2 << 20)  # more than a pipe holds

    with pytest.raises(InputError, match=r"a decoding worker died.* while it started: .*__main__"):
        next(reader.batches(dataset))


@pytest.mark.slow
def test_loader_raises_a_clear_error_if_a_worker_dies(root):
    stream = Stream(root, batch=1, sizes=[SHORT], splits=ALL)
    config = Reading(workers=1, threads=1)
    dying = Dying(stream, str(root), [Joint()], config, first_step=0, last_step=3, micro_batch=1)

    with pytest.raises(InputError, match="a decoding worker died"):
        next(reader.batches(dying))


@pytest.mark.parametrize("min_confidence", [0.0, 0.5])
def test_low_depth_confidence_lowers_the_loss_weight_and_zeroes_it_below_the_threshold(tmp_path, min_confidence):
    clip = scene.tiny("orbit")
    confidence = np.ones_like(clip.depth.z)
    confidence[:, :10] = 0.25
    clip = clip.with_(id="clip", depth=replace(clip.depth, confidence=confidence))
    shards.write_shard(tmp_path, "a", [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip))])
    (row,) = shards.read_index(tmp_path).to_pylist()
    schema = SELECTION.with_metadata(PixelFilter(min_confidence=min_confidence).metadata())
    stream = Stream(pa.Table.from_pylist([row | {"keep": True, "weight": 1.0, "split": "train"}], schema=schema))

    batch = reader.read(stream, str(tmp_path), Joint().parts, Reading(), [0]).batch

    assert (batch.depth_weight[0, :, 10:] == 1).all()
    assert (batch.depth_weight[0, :, :10] == (0 if min_confidence else 0.5)).all()
