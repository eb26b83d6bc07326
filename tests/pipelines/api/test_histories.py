"""`stream_clips` and `ClipDataset` after previews, abandoned iterators, and changes of the number of workers."""

import random
from collections import Counter
from itertools import islice

import pytest
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

import worldreel
from tests.pipelines.api.test_stream import IDS, PIPELINES, Wrapper, ids, out, reads, started, stream, windows
from tests.pipelines.api.test_windows import RANDOM, STARTS, read_starts
from tests.support.processes import forked
from worldreel.shared.errors import InputError

__all__ = ["out", "reads"]  # fixtures

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated"),  # torchdata 0.11 still calls it
    pytest.mark.filterwarnings("ignore:This DataLoader will create"),
]


class Rank:
    """One rank's stream, with a loader for each number of workers. It becomes the process's rank when it reads."""

    def __init__(self, clips, number, monkeypatch, context="fork", is_persistent=False):
        self.clips = clips
        self._number = number
        self._monkeypatch = monkeypatch
        options = {"multiprocessing_context": context, "persistent_workers": is_persistent}
        self._loaders = [clips, *(DataLoader(clips, None, num_workers=count, **options) for count in (1, 2))]

    def set_epoch(self, epoch):
        self._monkeypatch.setenv("RANK", str(self._number))
        self.clips.set_epoch(epoch)

    def iterate(self, workers=0):
        self._monkeypatch.setenv("RANK", str(self._number))
        return iter(self._loaders[workers])

    def disturb(self, rng, workers):
        """Does what a program may do on one rank alone. Returns its name, and the iterators that it keeps."""
        kind = rng.choice(["preview", "abandoned", "held", "unused", "whole", "two at once"])
        iterators = [self.iterate(workers)]
        if kind == "two at once":
            iterators.append(self.iterate())
        steps = {"unused": 0, "preview": 1, "whole": None}.get(kind, rng.randint(1, 3))
        list(islice(zip(*iterators), steps))
        return f"{kind} with {workers} workers on rank {self._number}", iterators if kind == "held" else []


def check_history(out, monkeypatch, seed, choices_of_workers, context="fork"):
    """The model needs no order: in each epoch, the ranks together have each clip once for every repetition."""
    rng = random.Random(seed)
    num_ranks = rng.choice([1, 2, 2, 3] if max(choices_of_workers) else [2, 3, 4])
    monkeypatch.setenv("WORLD_SIZE", str(num_ranks))
    pipeline = rng.choice(["plain", "repeated", "shuffle stage"])
    is_persistent = rng.random() < 0.5
    ranks = [
        Rank(PIPELINES[pipeline](stream(out, shuffle=True)), number, monkeypatch, context, is_persistent)
        for number in range(num_ranks)
    ]
    epochs_to_set = rng.choice([(), (), (0, 1, 2), (0, 1, 2), (1,)])
    history, held = [], []

    def disturb(rank, workers):
        name, iterators = rank.disturb(rng, workers)
        history.append(name)
        held.extend(iterators)

    for epoch in range(3):
        disturb(rng.choice(ranks), rng.choice(choices_of_workers))
        if epoch in epochs_to_set:
            history.append("set_epoch")
            for rank in ranks:
                rank.set_epoch(epoch + 3)
            disturb(rng.choice(ranks), rng.choice(choices_of_workers))

        workers = rng.choice(choices_of_workers)
        history.append(f"epoch with {workers} workers")
        seen = Counter()
        for rank in ranks:
            items = rank.iterate(workers)
            seen.update(ids(islice(items, 2)))
            if rng.random() < 0.3:
                disturb(rank, 0)
            seen.update(ids(items))
        assert seen == dict.fromkeys(IDS, 2 if pipeline == "repeated" else 1), (pipeline, history)


@pytest.mark.parametrize("seed", range(12))
def test_every_epoch_has_all_clips_after_any_history(out, monkeypatch, seed):
    """A law."""
    check_history(out, monkeypatch, seed, choices_of_workers=[0])


@pytest.mark.parametrize("seed", range(4))
def test_every_epoch_has_all_clips_after_any_history_with_workers(out, monkeypatch, seed):
    check_history(out, monkeypatch, seed, choices_of_workers=[0, 1, 2, 2])


@pytest.mark.parametrize(
    "context",
    [pytest.param(forked.CONTEXT, id="forkserver"), pytest.param("spawn", marks=pytest.mark.release)],
)
def test_every_epoch_has_all_clips_if_workers_get_the_stream_by_pickle(out, monkeypatch, context):
    """The fork server sends the stream as `spawn` does, but its workers need not import torch."""
    forked.start_server()
    check_history(out, monkeypatch, 0, choices_of_workers=[0, 1, 2, 2], context=context)


def test_persistent_workers_move_clips_with_the_epoch_like_new_ones(out, monkeypatch):
    monkeypatch.setenv("WORLD_SIZE", "2")
    persistent = Rank(stream(out, shuffle=True), 0, monkeypatch, is_persistent=True)
    new = Rank(stream(out, shuffle=True), 0, monkeypatch)
    next(persistent.iterate(1))

    persistent.set_epoch(5)
    new.set_epoch(5)

    assert ids(persistent.iterate(1)) == ids(new.iterate(1))


@pytest.mark.parametrize("shuffle", [False, True])
def test_ranks_with_an_epoch_length_keep_their_clips_however_far_one_is_ahead(out, shuffle):
    """Eleven clips leave one over, which the ranks take in turns."""
    first, second = (stream(out, shuffle=shuffle, rank=rank, world_size=2).with_epoch(11) for rank in (0, 1))

    for epoch in range(3):
        first.set_epoch(epoch)
        second.set_epoch(epoch)
        list(islice(first, 6))
        assert set(ids(first)) & set(ids(second)) <= {"c10"}


def test_two_iterators_get_different_orders(out):
    clips = stream(out, shuffle=True, seed=0)
    first, second = map(ids, zip(*zip(clips, clips)))
    assert sorted(first) == sorted(second) == IDS
    assert first != second


def test_an_iterator_that_is_never_used_leaves_no_trace(out):
    clips = windows(out, shuffle=True, seed=0)
    iter(clips)
    assert list(clips) == list(windows(out, shuffle=True, seed=0))


@pytest.mark.parametrize("wanted", [IDS, IDS[-3:]], ids=["all", "filtered"])
def test_a_shuffle_buffer_holds_at_most_one_pass(out, reads, wanted):
    clips = stream(out).select(lambda item: item["id"] in wanted).shuffle(300).with_epoch(2000)
    items = iter(clips)

    for passes in (1, 2, 3):
        assert sorted(ids(islice(items, len(wanted)))) == wanted
        assert len(reads) == passes * len(IDS)


@pytest.mark.parametrize("preview", ["dropped", "held", "whole", "held from the start"])
@pytest.mark.parametrize("saver", ["loader", "wrapper", "stream"])
def test_a_checkpoint_after_a_preview_is_that_of_the_training_loop_or_is_refused(out, saver, preview):
    def make():
        clips = windows(out, shuffle=True, seed=0)
        dataset = Wrapper(clips) if saver == "wrapper" else clips
        return clips, clips if saver == "stream" else StatefulDataLoader(dataset, None)

    clips, loader = make()
    held = iter(clips)
    if preview == "held from the start":
        next(held)
    items = iter(loader)
    list(islice(items, 4))
    if preview == "dropped":
        next(iter(clips))
    elif preview == "held":
        next(held)
    elif preview == "whole":
        list(clips)

    if saver != "loader" and preview in ("held", "whole"):
        with pytest.raises(InputError, match=r"several iterators.*second stream"):
            loader.state_dict()
    else:
        _, resumed = make()
        resumed.load_state_dict(loader.state_dict())
        assert [*resumed, *resumed] == [*items, *loader]


def test_a_preview_does_not_hide_that_workers_read_the_stream(out):
    clips = stream(out)
    next(iter(DataLoader(clips, None, num_workers=1, multiprocessing_context="fork")))
    held = iter(clips)
    next(held)

    with pytest.raises(InputError, match="loader workers read"):
        clips.state_dict()
    assert StatefulDataLoader(clips).state_dict()["dataset_state"]


def prepare_ranks(make, **options):
    """Returns the loaders that Accelerate makes on two ranks, each of which reads a dataset of its own."""
    from accelerate.data_loader import prepare_data_loader

    loaders = (DataLoader(make(), collate_fn=read_starts, **options) for _ in range(2))
    return [
        prepare_data_loader(loader, num_processes=2, process_index=rank, dispatch_batches=False)
        for rank, loader in enumerate(loaders)
    ]


def read_ranks(loaders, steps=None):
    """Returns the first frame that each clip gave. Accelerate repeats a clip to fill the last step."""
    batches_by_rank = [list(islice(loader, steps)) for loader in loaders]
    batches = [batch for step in zip(*batches_by_rank) for batch in step]
    return {name: start for batch in reversed(batches) for name, start in batch.items()}


class Rotating:
    """A sampler that gives each clip to another rank in each pass."""

    def __init__(self):
        self.passes = 0

    def __len__(self):
        return len(IDS) - 1

    def __iter__(self):
        self.passes += 1
        shift = (self.passes - 1) // 2  # both ranks use this object
        return ((index + shift) % len(self) for index in range(len(self)))


@pytest.mark.parametrize("steps", [None, 5], ids=["finished passes", "unfinished passes"])
def test_accelerates_ranks_together_go_through_all_windows(out, steps):
    loaders = prepare_ranks(lambda: worldreel.ClipDataset(out, **RANDOM), sampler=Rotating())
    epochs = [read_ranks(loaders, steps) for _ in STARTS]
    assert [sorted(epoch[name] for epoch in epochs) for name in IDS[:-1]] == [STARTS] * 10


@pytest.mark.parametrize("pipeline", ["plain", "shuffle stage", "epochs"])
def test_under_accelerate_a_preview_of_the_stream_on_one_rank_changes_nothing(out, pipeline):
    def make():
        return PIPELINES[pipeline](stream(out, shuffle=True, window="random"))

    loaders, undisturbed = prepare_ranks(make), prepare_ranks(make)
    for _ in range(3):
        started(loaders[0].dataset.dataset)
        assert read_ranks(loaders) == read_ranks(undisturbed)


def test_accelerates_ranks_resume_from_the_streams_own_state(out):
    loaders, resumed = (prepare_ranks(lambda: stream(out, shuffle=True, window="random")) for _ in range(2))
    for _ in range(2):
        read_ranks(loaders)

    for loader, new in zip(loaders, resumed):
        new.dataset.dataset.load_state_dict(loader.dataset.dataset.state_dict())

    assert [read_ranks(resumed) for _ in range(2)] == [read_ranks(loaders) for _ in range(2)]


def test_accelerates_ranks_agree_again_one_epoch_after_a_preview_of_one_ranks_loader(out):
    loaders = prepare_ranks(lambda: stream(out, shuffle=True))
    started(loaders[0])
    epochs = [sorted(read_ranks(loaders)) for _ in range(4)]
    assert epochs[1:] == [IDS] * 3
