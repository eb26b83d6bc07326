"""`stream_clips` in a long job: restarts, epochs, damaged clips, chosen ranks, and a selection that changes."""

import gc
import json
import platform
import random
import shutil
import tempfile
from collections import Counter
from functools import partial
from itertools import islice, product
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import torch
import webdataset
from torch.utils.data import DataLoader, IterableDataset
from torchdata.stateful_dataloader import StatefulDataLoader

import worldreel
from tests.pipelines import test_weights_law as law
from tests.pipelines.api.test_windows import RANDOM, read_starts, write_curated
from tests.support.tiers import one_in
from worldreel.pipelines.api.items import ItemReader
from worldreel.shared.errors import InputError
from worldreel.shared.shards.selection import read_selection, write_selection

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated"),  # torchdata 0.11 still calls it
]

IDS = [f"c{number:02}" for number in range(11)]
PIPELINES = {
    "plain": lambda clips: clips,
    "batched": lambda clips: clips.listed(2),
    "epochs": lambda clips: clips.with_epoch(4),
    "batched epochs": lambda clips: clips.listed(3).with_epoch(2),
    "filtered epochs": lambda clips: clips.select(lambda name: "c03" not in name).listed(2).with_epoch(2),
    "repeated": lambda clips: clips.repeat(2),
    "sliced epochs": lambda clips: clips.slice(2).with_epoch(5),
    "shuffle stage": lambda clips: clips.shuffle(4),
    "shuffle stage in epochs": lambda clips: clips.shuffle(6).listed(2).with_epoch(2),
}


@pytest.fixture(scope="module")
def out(tmp_path_factory):
    """Eleven clips of 25 frames, in row groups of five, five and one."""
    clip = law.labels().with_(depth=None, flow=None, motion=None)
    folder = write_curated(tmp_path_factory.mktemp("stream"), (clip.with_(id=name) for name in IDS))
    write_selection(folder, [read_selection(folder).sort_by("clip_id")], row_group=5)
    return folder


@pytest.fixture
def reads(monkeypatch):
    """The clips that this process reads."""
    names = []
    read = ItemReader.read
    monkeypatch.setattr(ItemReader, "read", lambda self, row: names.append(row["clip_id"]) or read(self, row))
    return names


def stream(out, **options):
    return worldreel.stream_clips(out, frames=9, labels=["cameras"], **options)


def ids(clips):
    return [item["id"] for item in clips]


def save_after(clips, steps):
    items = iter(clips)
    list(islice(items, steps))
    return clips.state_dict()


def windows(out, **options):
    clips = stream(out, window="random", **options)
    return clips.map(lambda item: f"{item['id']}@{int(item['source_frames'][0])}")


def train(loader, first_epoch, *, sets_epoch):
    """Yields (epoch, batch) for three epochs, and (epoch, None) after each, where a checkpoint may be saved too."""
    for epoch in range(first_epoch, 3):
        if sets_epoch:
            loader.dataset.set_epoch(epoch)
        yield from ((epoch, batch) for batch in loader)
        yield epoch + 1, None


@pytest.mark.parametrize(("workers", "pipeline"), one_in(2, product([0, 2], PIPELINES)))
def test_a_restart_at_any_step_gives_the_batches_of_the_uninterrupted_run(out, pipeline, workers, reads):
    """A law. As under Lightning, every rank gets the state of the first, unless a filter lets the ranks drift apart."""
    rng = random.Random(f"{pipeline} {workers}")
    world_size = 1 + (list(PIPELINES).index(pipeline) + workers) % 3
    options = {"shuffle": rng.random() < 0.7, "seed": rng.choice([None, 5]), "world_size": world_size}
    loading = {"batch_size": rng.choice([None, 2]), "num_workers": workers, "collate_fn": str}
    if workers:
        loading |= {"multiprocessing_context": "fork", "persistent_workers": rng.random() < 0.5}
    sets_epoch = rng.random() < 0.5

    def make(rank):
        return StatefulDataLoader(PIPELINES[pipeline](windows(out, rank=rank, **options)), **loading)

    first_states = None
    for rank in range(world_size):
        loader = make(rank)
        steps, states = [], []
        for step in train(loader, 0, sets_epoch=sets_epoch):
            steps.append(step)
            states.append(loader.state_dict())
        first_states = states if rank == 0 or "filtered" in pipeline else first_states
        assert len(states) == len(first_states)

        first_end = steps.index((1, None))
        stops = {first_end - 1, first_end, rng.randrange(len(steps))} if workers else range(len(steps))
        for stop in stops:
            resumed = make(rank)
            resumed.load_state_dict(first_states[stop])
            reads.clear()
            assert list(train(resumed, steps[stop][0], sets_epoch=sets_epoch)) == steps[stop + 1 :], (rank, stop)
            if not workers and "shuffle stage" not in pipeline and "sliced" not in pipeline:
                assert len(reads) - reads.count("c03") * ("filtered" in pipeline) == str(steps[stop + 1 :]).count("@")


def test_a_loaded_stream_keeps_the_seed_of_the_interrupted_run(out):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(1)
        first = windows(out, shuffle=True)
        torch.manual_seed(2)
        second = windows(out, shuffle=True)
    items = iter(first)
    list(islice(items, 3))

    second.load_state_dict(json.loads(json.dumps(first.state_dict())))

    assert [*second, *second] == [*items, *first]


def test_a_state_keeps_its_keys_because_distributed_checkpoints_require_all_of_them(out):
    keys = "start position steps seed rank worker num_readers division is_finished"
    assert set(save_after(stream(out), 1)) == set(keys.split())


def test_a_state_from_between_two_epochs_begins_the_next(out):
    first, second = (windows(out, shuffle=True, seed=0) for _ in range(2))
    list(first)
    second.load_state_dict(first.state_dict())
    assert list(second) == list(first)


@pytest.mark.parametrize("change", ["ranks", "seed", "stages", "clips"])
def test_a_state_whose_position_means_other_clips_begins_its_epoch_again(out, tmp_path, caplog, change):
    def make(folder=out, length=11, **options):
        return windows(folder, **{"shuffle": True, "seed": 0, "rank": 0, "world_size": 1} | options).with_epoch(length)

    reordered = shutil.copytree(out, tmp_path / "out")
    write_selection(reordered, [read_selection(out).sort_by([("clip_id", "descending")])])
    changed = {"ranks": {"world_size": 3}, "seed": {"seed": 1}, "stages": {"length": 5}, "clips": {"folder": reordered}}
    resumed, uninterrupted = (make(**changed[change]) for _ in range(2))
    clips = make()
    list(clips)

    resumed.load_state_dict(save_after(clips, 2))

    assert [list(resumed) for _ in range(2)] == [list(uninterrupted) for _ in range(3)][1:]
    assert "the interrupted epoch begins again" in caplog.text


def test_the_main_process_can_neither_save_nor_load_the_state_of_workers(out):
    clips = stream(out)
    loader = DataLoader(clips, None, num_workers=1, multiprocessing_context="fork")
    state = save_after(stream(out), 1)
    list(loader)
    with pytest.raises(InputError, match="StatefulDataLoader"):
        clips.state_dict()

    clips.load_state_dict(state)
    with pytest.raises(InputError, match="StatefulDataLoader"):
        list(loader)


@pytest.mark.parametrize("pipeline", ["epochs", "batched epochs", "shuffle stage in epochs"])
def test_epochs_of_a_fixed_length_lose_no_clip_and_can_be_set(out, pipeline):
    def make():
        return PIPELINES[pipeline](stream(out, shuffle=True, seed=0).map(lambda item: item["id"]))

    clips = make()
    epochs = [list(clips) for _ in IDS]
    counts = [str(epochs).count(name) for name in IDS]
    assert min(counts) == max(counts) > 0

    resumed = make()
    resumed.set_epoch(3)
    assert list(resumed) == epochs[3]


def test_stages_start_anew_for_each_pass_as_in_webdataset(out, caplog):
    def names():
        return stream(out).map(lambda item: item["id"])

    assert len(list(names().slice(3).with_epoch(8))) == 8
    assert list(islice(names().slice(3).repeat(), 9)) == 3 * IDS[:3]
    assert not caplog.text
    assert not list(names().select(lambda name: False).repeat())
    assert caplog.text.count("dropped every clip") == 1
    with pytest.raises(InputError, match="dropped every clip"):
        list(names().select(lambda name: False).with_epoch(4))
    assert list(names().compose(lambda inputs: sorted(inputs, reverse=True)).with_epoch(2)) == ["c01", "c00"]
    assert sorted(islice(names().shuffle(1000).repeat(), 11)) == IDS
    assert list(names().iterator()) == IDS


@pytest.mark.parametrize("rank", range(4))
def test_an_endless_stream_continues_if_a_filter_drops_all_clips_of_a_pass(out, rank):
    clips = stream(out, shuffle=True, seed=0, rank=rank, world_size=4).select(lambda item: item["id"] < "c02")
    assert len(list(islice(clips.repeat(), 10))) == 10

    items = iter(clips.with_epoch(10))
    assert len(list(islice(items, 3))) == 3
    state = clips.state_dict()
    rest = ids(items)
    clips.load_state_dict(state)
    assert ids(clips) == rest
    assert len(rest) == 7


def test_batches_are_full_although_an_epoch_spans_two_passes(out):
    batches = stream(out).listed(4).with_epoch(4)
    assert [len(batch) for batch in batches] == [4, 4, 4, 4]


@pytest.mark.parametrize("preview", ["dropped", "held", "whole", "dropped, and a step later"])
def test_a_checkpoint_after_a_preview_is_that_of_the_training_loop_or_is_refused(out, preview):
    clips = windows(out, shuffle=True, seed=0)
    loader = StatefulDataLoader(clips, None)
    items = iter(loader)
    list(islice(items, 4))
    other = iter(clips)
    list(islice(other, None if preview == "whole" else 1))
    if preview != "held":
        del other

    resumed = windows(out, shuffle=True, seed=0)
    if "later" in preview:
        next(items)
        resumed.load_state_dict(clips.state_dict())
    else:
        resumed = StatefulDataLoader(resumed, None)
        resumed.load_state_dict(loader.state_dict())
        with pytest.raises(InputError, match=r"several iterators.*second stream"):
            clips.state_dict()
    assert [*resumed, *resumed] == [*items, *loader]


def test_an_iteration_that_was_left_early_is_not_saved(out):
    clips = stream(out)
    assert clips.state_dict() == {}
    list(islice(clips, 3))
    with pytest.raises(InputError, match="training or a preview"):
        clips.state_dict()


@pytest.mark.parametrize("have_ended", [False, True])
def test_the_first_step_is_saved_after_a_preview_with_workers_if_they_have_ended(out, have_ended):
    clips, resumed = (stream(out, shuffle=True, seed=0) for _ in range(2))
    workers = iter(DataLoader(clips, None, num_workers=1, multiprocessing_context="fork"))
    next(workers)
    if have_ended:
        del workers
    items = iter(clips)
    next(items)

    if have_ended:
        resumed.load_state_dict(clips.state_dict())
        assert ids(resumed) == ids(items)
    else:
        with pytest.raises(InputError, match="loader workers read"):
            clips.state_dict()


class Wrapper(IterableDataset):
    """A user's own dataset around the stream. As the manual asks, its `__iter__` is no generator."""

    def __init__(self, clips):
        self.clips = clips
        self.state_dict, self.load_state_dict = clips.state_dict, clips.load_state_dict

    def __iter__(self):
        return map(str.upper, self.clips)


@pytest.mark.parametrize("is_persistent", [False, True])
def test_a_stream_inside_another_dataset_resumes_in_a_later_epoch(out, is_persistent):
    def make():
        clips = Wrapper(windows(out, shuffle=True, seed=0))
        return StatefulDataLoader(
            clips, None, num_workers=2, multiprocessing_context="fork", persistent_workers=is_persistent
        )

    loader, resumed = make(), make()
    list(loader)
    items = iter(loader)
    next(items)  # the second worker has given no item of this epoch yet

    resumed.load_state_dict(loader.state_dict())

    assert list(resumed) == list(items)


def test_a_stream_shares_its_state_with_the_pipelines_that_extend_it(out):
    first, second = stream(out), stream(out)
    items = iter(first.map(dict))
    list(islice(items, 5))
    extended = second.map(dict)

    second.load_state_dict(first.state_dict())

    assert ids(extended) == IDS[5:]


def test_an_epoch_that_is_set_before_the_first_item_counts(out):
    clips = stream(out).with_epoch(2)
    items = iter(clips)
    clips.set_epoch(2)
    assert ids(items) == IDS[4:6]


@pytest.mark.parametrize("make_number", [np.int64, torch.tensor, float])
def test_an_epoch_may_be_any_kind_of_number(out, make_number):
    for make in (worldreel.ClipDataset, partial(worldreel.stream_clips, shuffle=True)):
        clips, expected = (make(out, **RANDOM) for _ in range(2))
        clips.set_epoch(make_number(1))
        expected.set_epoch(1)
        assert list(read_starts(clips).items()) == list(read_starts(expected).items())


@pytest.mark.parametrize("pipeline", ["plain", "repeated", "epochs"])
def test_one_call_of_set_epoch_resumes_a_run_of_several_ranks(out, pipeline):
    ranks = [PIPELINES[pipeline](windows(out, shuffle=True, rank=rank, world_size=3)) for rank in range(3)]
    for clips in ranks:
        clips.set_epoch(2)
    epochs = [[name for clips in ranks for name in clips] for _ in range(3)]

    assert all({name[:3] for name in names} == set(IDS) for names in epochs)
    assert len({frozenset(names) for names in epochs}) == 3


@pytest.mark.parametrize("extend", [lambda clips: clips.with_epoch(5), lambda clips: clips.repeat()])
def test_a_rank_takes_other_clips_if_a_stage_of_the_users_drops_all_its_own(out, monkeypatch, extend):
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("RANK", "1")
    clips = stream(out, shuffle=True, seed=0).map(lambda item: item if item["id"] == "c00" else None)
    assert ids(islice(extend(clips), 5)) == 5 * ["c00"]


def test_all_clips_are_equally_frequent_if_ranks_with_fixed_epochs_do_not_divide_them(out):
    counts = Counter(name for rank in range(8) for name in ids(stream(out, rank=rank, world_size=8).with_epoch(22)))
    assert counts == dict.fromkeys(IDS, 16)


def test_an_epoch_that_is_set_before_the_ranks_start_counts_for_each(out, monkeypatch):
    """Lightning starts its ranks after the program has made the stream."""
    clips = windows(out, shuffle=True, seed=0)
    clips.set_epoch(3)
    monkeypatch.setenv("WORLD_SIZE", "2")
    for rank in range(2):
        monkeypatch.setenv("RANK", str(rank))
        expected = windows(out, shuffle=True, seed=0)
        expected.set_epoch(3)
        assert list(clips) == list(expected)


def test_a_chosen_rank_overrides_the_detected_one(out, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "4")
    groups = []
    for rank in range(4):  # two ranks form a sequence-parallel group
        monkeypatch.setenv("RANK", str(rank))
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(rank)
            groups.append(list(windows(out, shuffle=True, rank=rank // 2, world_size=2)))

    assert groups[0] == groups[1] != groups[2] == groups[3]
    assert len(groups[0]) == len(groups[2]) == 6
    assert {name[:3] for name in groups[0] + groups[2]} == set(IDS)
    assert ids(stream(out, rank=0, world_size=1)) == IDS


@pytest.mark.parametrize("options", [{"rank": 0}, {"world_size": 2}, {"rank": 2, "world_size": 2}])
def test_an_incomplete_or_impossible_rank_is_refused(out, options):
    with pytest.raises(InputError, match="expected both"):
        stream(out, **options)


def damage(out, folder, names, label="cameras"):
    shutil.copytree(out, folder, dirs_exist_ok=True)
    for row in read_selection(folder).to_pylist():
        if row["clip_id"] in names:
            (member,) = (part for part in row["parts"] if part["name"].startswith(label))
            with (folder / row["shard"]).open("r+b") as tar:
                tar.seek(member["offset"])
                tar.write(bytes(64))
    return folder


def test_a_handler_replaces_a_damaged_clip_so_that_the_ranks_take_equal_steps(out, tmp_path):
    folder = damage(out, tmp_path, {"c02", "c04"})
    errors = []

    shares = [ids(stream(folder, rank=rank, world_size=2, handler=lambda e: not errors.append(e))) for rank in (0, 1)]

    assert [len(share) for share in shares] == [6, 6]
    assert set(shares[0] + shares[1]) == set(IDS) - {"c02", "c04"}
    assert "c02" in str(errors[0])
    assert ids(stream(folder, handler=webdataset.ignore_and_stop)) == IDS[:2]
    with pytest.raises(InputError, match=r"c02.*handler=webdataset\.warn_and_continue"):
        list(stream(folder))


def test_a_handler_does_not_hide_that_no_clip_can_be_read(out, tmp_path):
    with pytest.raises(InputError, match="none of the 11 clips can be read"):
        list(stream(damage(out, tmp_path, IDS), handler=webdataset.ignore_and_continue))


def test_a_stream_keeps_its_selection_in_a_file_that_it_deletes(out, tmp_path, monkeypatch):
    folder = shutil.copytree(out, tmp_path / "out")
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    Path(tmp_path, f"worldreel-999999999-selection-of_a_killed_process@{platform.node()}").touch()
    foreign = Path(tmp_path, "worldreel-999999999-selection-of_a_live_process@another-machine")
    foreign.touch()
    clips = stream(folder)

    write_selection(folder, [read_selection(folder).slice(1)])

    for _ in range(2):
        assert ids(DataLoader(clips, None, num_workers=1, multiprocessing_context="fork")) == IDS
    assert ids(stream(folder)) == IDS[1:]
    assert len(list(Path(tmp_path).glob("worldreel-*-selection-*"))) > 1
    del clips
    gc.collect()
    assert list(Path(tmp_path).glob("worldreel-*-selection-*")) == [foreign]


def test_a_rank_keeps_its_own_seed_if_it_loads_the_state_of_the_first(out, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")

    def make(rank):
        monkeypatch.setenv("RANK", str(rank))
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(rank)
            return windows(out, shuffle=True)

    state = save_after(make(0), 2)
    resumed = make(1)
    resumed.load_state_dict(state)
    assert list(resumed) == list(make(1))[2:]


def test_an_epoch_that_was_set_is_repeated_if_only_one_worker_has_finished_it(out, monkeypatch):
    """Real workers would finish or not depending on their speed, so this process acts as the first of two."""
    clips = windows(out, shuffle=True, seed=0)
    clips.set_epoch(1)
    worker = SimpleNamespace(id=0, num_workers=2, seed=0, dataset=clips)
    monkeypatch.setattr("torch.utils.data._utils.worker._worker_info", worker)
    assert list(clips) == list(clips)
