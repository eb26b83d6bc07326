"""The readers' law after previews, abandoned iterators and changes of the number of workers, on simulated ranks.

`test_training_loops.py` applies it to real ranks, and `test_ray_data.py` to `ray_dataset`.
"""

import random
from collections import Counter
from functools import partial
from itertools import chain, islice

import pytest
import torch
from torch.utils.data import DataLoader, DistributedSampler, IterableDataset

import worldreel
from tests.pipelines.api import law
from tests.pipelines.api.test_stream import IDS, out, stream
from tests.pipelines.api.test_windows import STARTS
from tests.support.processes import forked

__all__ = ["out"]  # a fixture

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:This DataLoader will create")]

either_order = pytest.mark.parametrize("shuffle", [False, True])


def samples(out, **options):
    return stream(out, **options).map(law.name_sample)


def load(clips, workers, batch_size=1, context="fork", **options):
    context = context if workers else None
    return DataLoader(
        clips, batch_size, num_workers=workers, multiprocessing_context=context, **{"collate_fn": list} | options
    )


def flatten(batches):
    return list(chain.from_iterable(batches))


class Rank:
    """One rank's reader, with a loader for each number of workers."""

    def __init__(self, reader, number, num_ranks, out, context="fork", is_persistent=False):
        if reader == "dataset":
            self.clips = worldreel.ClipDataset(out, frames=9, labels=["cameras"], seed=0)
            self.sampler = DistributedSampler(self.clips, num_ranks, number)
        else:
            self.clips = stream(out, shuffle=True, seed=0, rank=number, world_size=num_ranks)
            self.clips = self.clips.shuffle(4) if reader == "shuffle stage" else self.clips
            self.sampler = None
        options = {"sampler": self.sampler, "collate_fn": law.name_sample}
        self.loaders = [
            load(self.clips, count, None, context, persistent_workers=is_persistent and count > 0, **options)
            for count in range(3)
        ]
        self.held = []

    def set_epoch(self, epoch):
        self.clips.set_epoch(epoch)
        if self.sampler:
            self.sampler.set_epoch(epoch)

    def disturb(self, rng, workers):
        """Does what a program may do on one rank alone."""
        kind = rng.choice(["preview", "held", "unused", "whole", "two at once", "continued", "seeded anew"])
        if kind == "seeded anew":
            torch.manual_seed(0)
        iterators = self.held if kind == "continued" else [iter(self.loaders[workers])]
        if kind == "two at once":
            iterators.append(iter(self.loaders[0]))
        list(islice(zip(*iterators), {"unused": 0, "whole": None}.get(kind, rng.randint(1, 3))))
        if kind == "held":
            self.held += iterators
        if kind == "seeded anew":
            torch.manual_seed(0)


def check_history(out, reader, seed, choices_of_workers, context="fork"):
    """Every epoch is a pass. If it was set after the disturbances, it is even that of ranks without a history."""
    rng = random.Random(f"{reader} {seed}")
    num_ranks = rng.choice([2, 3])
    ranks = [Rank(reader, number, num_ranks, out, context, is_persistent=seed % 2) for number in range(num_ranks)]
    epochs_to_set = rng.choice([(), (0, 1, 2), (1,)])

    for epoch in range(3):
        rng.choice(ranks).disturb(rng, rng.choice(choices_of_workers))
        workers = rng.choice(choices_of_workers)
        if epoch in epochs_to_set:
            fresh = [Rank(reader, number, num_ranks, out) for number in range(num_ranks)]
            for rank in ranks + fresh:
                rank.set_epoch(epoch + 3)
            assert [sorted(rank.loaders[workers]) for rank in ranks] == [sorted(rank.loaders[0]) for rank in fresh]
            rng.choice(ranks).disturb(rng, rng.choice(choices_of_workers))

        by_rank = []
        for rank in ranks:
            items = iter(rank.loaders[workers])
            first = next(items)
            if rng.random() < 0.3:
                next(iter(rank.clips))
            by_rank.append([first, *items])
        law.check_pass(by_rank, IDS)


@pytest.mark.parametrize("reader", ["dataset", "stream", "shuffle stage"])
def test_every_epoch_has_all_clips_after_any_history(out, reader):
    """A law."""
    with torch.random.fork_rng(devices=[]):
        for seed in range(2 if reader == "dataset" else 6):
            check_history(out, reader, seed, choices_of_workers=[0])


@pytest.mark.parametrize(("reader", "seed"), [("dataset", 1), ("shuffle stage", 0), ("stream", 0), ("stream", 1)])
def test_every_epoch_has_all_clips_after_any_history_with_workers(out, reader, seed):
    with torch.random.fork_rng(devices=[]):
        check_history(out, reader, seed, choices_of_workers=[0, 1, 2, 2, 2])


@pytest.mark.parametrize(
    "context", [pytest.param(forked.CONTEXT, id="forkserver"), pytest.param("spawn", marks=pytest.mark.release)]
)
def test_running_workers_that_got_the_stream_by_pickle_follow_the_epoch(out, context):
    """The fork server sends the stream as `spawn` does, but its workers need not import torch."""
    forked.start_server()
    rank, expected = Rank("stream", 1, 2, out, context, is_persistent=True), Rank("stream", 1, 2, out)
    next(iter(rank.loaders[2]))
    for epoch in (4, 2):
        rank.set_epoch(epoch)
        expected.set_epoch(epoch)
        assert list(rank.loaders[2]) == list(expected.loaders[0])


def test_workers_that_get_the_same_seed_again_read_a_new_epoch(out):
    loader = load(samples(out, shuffle=True, seed=0), 2, generator=torch.Generator())
    epochs = []
    for _ in STARTS:
        loader.generator.manual_seed(0)
        epochs.append([flatten(loader)])
    law.check_epochs(epochs, IDS, STARTS)


@pytest.mark.parametrize(
    ("reader", "sets_epoch", "workers"), [("dataset", True, 0), ("stream", True, 0), ("stream", False, 2)]
)
def test_the_epochs_of_all_ranks_show_all_windows(out, reader, sets_epoch, workers):
    ranks = [Rank(reader, number, 2, out, is_persistent=True) for number in range(2)]
    epochs = []
    for epoch in range(len(STARTS)):
        for rank in ranks if sets_epoch else ():
            rank.set_epoch(epoch)
        epochs.append([list(rank.loaders[workers]) for rank in ranks])
    law.check_epochs(epochs, IDS, STARTS)


def test_a_preview_before_every_epoch_costs_no_window(out):
    clips = worldreel.stream_clips(out, frames=21, labels=["cameras"], seed=0).map(law.name_sample)
    seen = set()
    for _ in range(12):
        next(iter(clips))
        seen.update(clips)
    assert seen == {(name, start) for name in IDS for start in (0, 4)}


@pytest.mark.parametrize(("shuffle", "sets_epoch"), [(True, True), (True, False), (False, True)])
def test_workers_with_less_than_a_batch_do_not_always_lose_the_same_clips(out, shuffle, sets_epoch):
    """One of the four workers has only two clips."""
    clips = samples(out, shuffle=shuffle, seed=3)
    loader = load(clips, 4, 3, drop_last=True, persistent_workers=True)
    seen = set()
    for epoch in range(6):
        if sets_epoch:
            clips.set_epoch(epoch)
        seen.update(name for name, _ in flatten(loader))
    assert seen == set(IDS)


@either_order
def test_with_set_epoch_every_rank_gets_every_clip(out, shuffle):
    clips = samples(out, shuffle=shuffle, rank=1, world_size=3)
    seen = set()
    for epoch in range(20):
        clips.set_epoch(epoch)
        seen.update(name for name, _ in islice(clips, 3))
    assert seen == set(IDS)


@either_order
@pytest.mark.parametrize("length", [None, 4])
def test_a_loop_that_always_ends_early_sees_all_clips(out, shuffle, length):
    clips = samples(out, shuffle=shuffle, seed=0)
    clips = clips.with_epoch(length) if length else clips
    seen = {name for _ in range(30) for name, _ in islice(clips, 3)}
    assert seen == set(IDS if shuffle or length else IDS[:3])  # a pass in the stored order begins at its beginning


@either_order
@pytest.mark.parametrize("sets_epoch", [False, True])
def test_short_epochs_add_up_to_a_pass_after_a_preview_on_one_rank(out, shuffle, sets_epoch):
    ranks = [samples(out, shuffle=shuffle, seed=0, rank=rank, world_size=2).with_epoch(3) for rank in range(2)]
    by_rank = [[], []]
    list(islice(ranks[0], 2))
    for epoch in (2, 3):
        for clips, seen in zip(ranks, by_rank):
            if sets_epoch:
                clips.set_epoch(epoch)
                next(iter(clips))
            seen += clips
    law.check_pass(by_rank, IDS)


def test_short_epochs_of_several_workers_add_up_to_passes(out):
    loader = load(samples(out, shuffle=True, seed=0).with_epoch(4), 2, persistent_workers=True)
    seen = [sample for _ in range(3) for sample in flatten(loader)]
    law.check_pass([seen[:11]], IDS)
    law.check_pass([seen[11:22]], IDS)


@pytest.mark.parametrize(("shuffle", "sets_epoch"), [(True, True), (False, True), (False, False)])
def test_the_clips_that_a_stage_keeps_are_about_equally_frequent(out, shuffle, sets_epoch):
    wanted = [name for name in IDS if name not in ("c00", "c03", "c06")]  # the first rank keeps one of its own
    counts = Counter()
    for rank in range(3):
        clips = stream(out, shuffle=shuffle, seed=rank, rank=rank, world_size=3)
        clips = clips.map(lambda item: item["id"] if item["id"] in wanted else None).with_epoch(6)
        for epoch in range(12):
            if sets_epoch:
                clips.set_epoch(epoch)
            names = list(clips)
            assert len(names) == 6
            counts.update(names)
    assert counts.keys() == set(wanted)
    assert max(counts.values()) < 1.7 * min(counts.values())


def prepare_ranks(make, workers=0):
    """Returns the loaders that Accelerate makes on two ranks, each of which reads a stream of its own."""
    from accelerate.data_loader import prepare_data_loader

    return [
        prepare_data_loader(load(make(), workers, 2), num_processes=2, process_index=rank, dispatch_batches=False)
        for rank in range(2)
    ]


@pytest.mark.parametrize(("buffer", "workers"), [(0, 0), (0, 2), (4, 0)])
def test_accelerates_ranks_have_all_clips_after_previews_on_one_rank(out, buffer, workers):
    def make():
        clips = samples(out, shuffle=True)
        return clips.shuffle(buffer) if buffer else clips

    loaders = prepare_ranks(make, workers)
    epochs = []
    for epoch in range(2):
        next(iter(loaders[0].dataset.dataset))
        next(iter(loaders[0]))
        for loader in loaders if buffer else ():  # only the program knows that this was no short epoch
            loader.dataset.dataset.set_epoch(epoch)
        epochs.append([flatten(loader) for loader in loaders])
        law.check_pass(epochs[-1], IDS, multiple=4)
    assert epochs[0][1] != epochs[1][1]


@pytest.mark.parametrize(
    "extend",
    [
        pytest.param(lambda clips: clips, id="plain"),
        pytest.param(lambda clips: clips.repeat(), id="endless"),
        pytest.param(lambda clips: clips.shuffle(2), id="shuffle stage"),
        pytest.param(lambda clips: clips.select(bool), id="filtered"),
        pytest.param(lambda clips: clips.with_epoch(8), id="long epochs"),
    ],
)
def test_accelerates_ranks_see_all_clips_if_they_always_end_early(out, extend):
    """A preview of the stream on one rank must not make the ranks get the same clips."""
    loaders = prepare_ranks(lambda: extend(samples(out, shuffle=True)))
    seen = set()
    for _ in range(15):
        next(iter(loaders[0].dataset.dataset))
        step = [sample for loader in loaders for sample in next(iter(loader))]
        assert len(set(step)) == 4
        seen.update(name for name, _ in step)
    assert seen == set(IDS)


def test_accelerates_short_epochs_add_up_to_a_pass_if_the_loop_counts_their_steps(out):
    loaders = prepare_ranks(lambda: samples(out, shuffle=True).with_epoch(4))
    seen = [name for _ in range(3) for loader in loaders for name, _ in next(iter(loader))]
    assert sorted(seen[:11]) == IDS


def test_a_filtered_validation_stream_that_ends_early_repeats_its_clips_under_accelerate(out):
    loader, _ = prepare_ranks(lambda: stream(out).select(bool).map(lambda item: item["id"]))
    assert [next(iter(loader)) for _ in range(3)] == 3 * [IDS[:2]]


def test_a_loop_that_repeats_the_beginning_of_one_epoch_is_warned(out, caplog):
    clips = stream(out)
    clips.set_epoch(2)
    for _ in range(4):
        assert not caplog.text
        next(iter(clips))
    assert "must call set_epoch" in caplog.text


@pytest.mark.parametrize("way", ["loader", "stream", "state"])
def test_accelerates_ranks_resume_at_an_epoch_and_count_on(out, way):
    loaders, resumed = (prepare_ranks(lambda: samples(out, shuffle=True)) for _ in range(2))
    for loader, new in zip(loaders, resumed):
        for _ in range(2):
            list(loader)
        if way == "state":
            new.dataset.dataset.load_state_dict(loader.dataset.dataset.state_dict())
        else:
            (new if way == "loader" else new.dataset.dataset).set_epoch(2)

        assert [list(new) for _ in range(3)] == [list(loader) for _ in range(3)]


class Numbers(IterableDataset):
    """A user's own dataset around the stream, whose items have no text."""

    def __init__(self, clips):
        self.clips = clips

    def __iter__(self):
        return (IDS.index(item["id"]) for item in self.clips)


def test_accelerate_may_dispatch_a_dataset_that_removes_the_streams_text(out):
    from accelerate import PartialState
    from accelerate.data_loader import prepare_data_loader

    loader = prepare_data_loader(DataLoader(Numbers(stream(out)), 4), PartialState(cpu=True).device, put_on_device=True)
    numbers = []
    for batch in loader:
        numbers += batch.tolist()
        assert next(iter(stream(out)))["id"] == IDS[0]  # another stream, as for validation
    assert numbers == list(range(len(IDS)))


@pytest.mark.parametrize("workers", [0, 1])
def test_a_stream_divides_its_clips_while_accelerate_iterates_another_dataset(out, monkeypatch, workers):
    monkeypatch.setenv("WORLD_SIZE", "2")
    monkeypatch.setenv("RANK", "1")
    _, training = prepare_ranks(lambda: Numbers(stream(out)), workers=1)
    next(iter(training))
    assert [name for name, _ in flatten(load(samples(out), workers))] == IDS[1::2]


@pytest.mark.parametrize("reader", [worldreel.ClipDataset, partial(worldreel.stream_clips, shuffle=True)])
def test_epoch_0_can_be_set_after_a_preview_of_accelerates_loader(out, reader):
    epochs = []
    for num_previews in (0, 2):
        clips = reader(out, frames=9, labels=["cameras"], seed=0)
        loader, _ = prepare_ranks(lambda clips=clips: clips)
        for _ in range(num_previews):
            next(iter(loader))
        clips.set_epoch(0)
        epochs.append(list(map(law.name_sample, flatten(loader))))
    assert epochs[0] == epochs[1]
