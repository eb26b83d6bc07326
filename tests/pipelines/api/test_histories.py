"""`stream_clips` and `ClipDataset` after previews, abandoned iterators, and changes of the number of workers."""

import random
import shutil
from collections import Counter
from functools import partial
from itertools import islice, pairwise, product
from operator import itemgetter

import pytest
from torch.utils.data import DataLoader
from torchdata.stateful_dataloader import StatefulDataLoader

import worldreel
from tests.pipelines.api.test_stream import IDS, PIPELINES, Wrapper, ids, out, reads, started, stream, windows
from tests.pipelines.api.test_windows import RANDOM, STARTS, read_starts
from tests.support.processes import forked
from worldreel.shared.errors import InputError
from worldreel.shared.shards.selection import read_selection, write_selection

__all__ = ["out", "reads"]  # fixtures

pytestmark = [
    pytest.mark.slow,
    pytest.mark.filterwarnings("ignore:'set_vital' is deprecated"),  # torchdata 0.11 still calls it
    pytest.mark.filterwarnings("ignore:This DataLoader will create"),
]


@pytest.fixture(scope="module")
def ten_clips(out, tmp_path_factory):
    """A dataset that two ranks divide evenly."""
    folder = shutil.copytree(out, tmp_path_factory.mktemp("ten") / "out")
    write_selection(folder, [read_selection(folder).slice(0, 10)])
    return folder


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

    def preview(self, iterator):
        self._monkeypatch.setenv("RANK", str(self._number))
        next(iterator, None)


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


@pytest.mark.parametrize("seed", range(12))
def test_epochs_are_complete_and_have_new_orders_however_previews_continue(ten_clips, monkeypatch, seed):
    """A law. With `with_epoch`, an epoch is as long as a pass, and needs `set_epoch` to undo the previews."""
    rng = random.Random(seed)
    monkeypatch.setenv("WORLD_SIZE", "2")
    has_length = seed % 2
    sets_epoch = has_length or rng.random() < 0.3
    ranks = []
    for number in (0, 1):
        clips = windows(ten_clips, shuffle=True, seed=seed)
        ranks.append(Rank(clips.with_epoch(5) if has_length else clips, number, monkeypatch))
    held = [(rank, rank.iterate()) for rank in ranks]
    orders = []

    for epoch in range(5):
        for rank, iterator in held:
            if rng.random() < 0.7:
                rank.preview(iterator if rng.random() < 0.7 else rank.iterate())
        if sets_epoch:
            for rank in ranks:
                rank.set_epoch(epoch)
        orders.append([list(rank.iterate()) for rank in ranks])

    assert all(sorted(name[:3] for name in first + second) == IDS[:10] for first, second in orders)
    assert all(old != new for before, after in pairwise(orders) for old, new in zip(before, after))


def test_an_old_iterator_does_not_take_epochs_with_a_length_back(out):
    clips = stream(out).with_epoch(2)
    held = iter(clips)
    next(held)
    first = ids(clips)
    next(held)
    assert first + ids(clips) == IDS[1:5]


def test_consecutive_set_epochs_read_on_after_a_filter_and_after_a_break(out):
    clips = stream(out).select(lambda item: item["id"] != "c01").with_epoch(3)
    seen = []
    for epoch, steps in enumerate([None, 2, 2, None]):
        clips.set_epoch(epoch)
        seen += ids(islice(clips, steps))
    assert seen == ["c00", *IDS[2:]]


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


@pytest.mark.parametrize(
    ("saver", "preview"),
    [*product(["loader", "wrapper", "stream"], ["dropped", "held", "held from the start"]), ("loader", "whole")],
)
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

    if saver != "loader" and preview == "held":
        with pytest.raises(InputError, match=r"several iterators.*second stream"):
            loader.state_dict()
    else:
        _, resumed = make()
        resumed.load_state_dict(loader.state_dict())
        assert [*resumed, *resumed] == [*items, *loader]


def assert_resumes(make, state, expected):
    resumed = make()
    resumed.load_state_dict(state)
    assert list(resumed) == expected


def test_a_preview_that_is_still_in_scope_does_not_hinder_checkpoints(out, caplog):
    make = partial(windows, out, shuffle=True, seed=0)
    clips = make()
    held = iter(clips)
    list(islice(held, 3))
    list(clips)
    assert_resumes(make, clips.state_dict(), list(clips))

    next(held)
    items = iter(clips)
    next(items)
    assert_resumes(make, clips.state_dict(), list(items))
    assert not caplog.text


def test_a_loop_that_was_left_beside_a_held_preview_is_saved_with_a_warning(out, caplog):
    clips = stream(out)
    held = iter(clips)
    next(held)
    list(islice(clips, 4))
    assert clips.state_dict()["steps"] == 4
    assert "second stream" in caplog.text


@pytest.mark.parametrize("sets_epoch", [False, True])
@pytest.mark.parametrize("pipeline", ["plain", "epochs"])
def test_a_loader_resumes_exactly_after_a_preview_between_two_epochs(out, pipeline, sets_epoch):
    loader, resumed = (StatefulDataLoader(PIPELINES[pipeline](windows(out, shuffle=True)), None) for _ in range(2))
    loader.dataset.set_epoch(0)
    list(loader)
    started(loader.dataset)

    resumed.load_state_dict(loader.state_dict())
    if sets_epoch:
        loader.dataset.set_epoch(1)
        resumed.dataset.set_epoch(1)

    assert list(resumed) == list(loader)


def test_a_preview_with_workers_does_not_hinder_checkpoints_without_them(out):
    clips = stream(out)
    started(DataLoader(clips, None, num_workers=1, multiprocessing_context="fork"))
    items = iter(clips)
    list(islice(items, 2))
    assert_resumes(lambda: stream(out).map(itemgetter("id")), clips.state_dict(), ids(items))


@pytest.mark.parametrize("is_before", [False, True], ids=["dropped after", "held from before"])
def test_a_previewed_batch_is_not_saved_for_the_workers_that_train(out, is_before):
    clips = stream(out)
    held = iter(DataLoader(clips, 2))
    if is_before:
        next(held)
    list(DataLoader(clips, None, num_workers=1, multiprocessing_context="fork"))
    if not is_before:
        started(DataLoader(clips, 2))

    with pytest.raises(InputError, match="loader workers read"):
        clips.state_dict()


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


def test_set_epoch_brings_accelerates_ranks_together_after_a_preview_of_one_ranks_loader(out):
    loaders = prepare_ranks(lambda: stream(out, shuffle=True))
    started(loaders[0])
    for loader in loaders:
        loader.set_epoch(0)
    assert [sorted(read_ranks(loaders)) for _ in range(2)] == [IDS] * 2


@pytest.mark.parametrize("history", ["preview", "skipped batches"])
@pytest.mark.parametrize("make", [worldreel.ClipDataset, worldreel.stream_clips])
def test_accelerates_ranks_repeat_no_epoch(out, make, history):
    from accelerate import skip_first_batches

    loaders = prepare_ranks(lambda: make(out, **RANDOM))
    if history == "preview":
        read_ranks(loaders, 1)
    else:
        for loader in loaders:
            loader.set_epoch(2)
        read_ranks([skip_first_batches(loader, 2) for loader in loaders])

    assert sorted(read_ranks(loaders)["c05"] for _ in STARTS) == STARTS


def test_accelerates_ranks_read_on_in_an_endless_stream(out):
    loaders = prepare_ranks(lambda: worldreel.stream_clips(out, **RANDOM).repeat())
    starts = [batch["c00"] for _ in range(2) for batch in islice(loaders[0], 10) if "c00" in batch]
    starts += [batch["c00"] for _ in range(2) for batch in islice(loaders[1], 10) if "c00" in batch]
    assert len(set(starts)) == len(starts) == 4


@pytest.mark.parametrize("num_previews", [1, 2])
@pytest.mark.parametrize("has_own_loader", [False, True])
def test_previews_before_every_epoch_cost_accelerates_ranks_no_window(out, num_previews, has_own_loader):
    datasets = [worldreel.ClipDataset(out, **RANDOM | {"frames": 13}) for _ in range(2)]
    loaders = prepare_ranks(iter(datasets).__next__)
    preview_loaders = prepare_ranks(iter(datasets).__next__) if has_own_loader else loaders

    starts = []
    for _ in range(5):
        for _ in range(num_previews):
            read_ranks(preview_loaders, 1)
        starts.append(read_ranks(loaders)["c05"])

    assert sorted(starts[1:]) == [0, 4, 8, 12]


def test_set_epoch_during_an_iteration_does_not_stop_the_stream_from_advancing(out):
    clips = stream(out).with_epoch(3)
    epochs = []
    for epoch in range(5):
        iterator = iter(clips)
        first = next(iterator)
        clips.set_epoch(epoch)
        epochs.append(ids([first, *iterator]))

    assert [name for names in epochs[1:4] for name in names] == IDS[:9]


def test_set_epoch_undoes_a_preview_that_reached_beyond_the_end_of_the_running_epoch(out):
    clips = stream(out).with_epoch(4)
    clips.set_epoch(0)
    training = iter(clips)
    first_epoch = list(islice(training, 3))
    list(islice(clips, 4))
    first_epoch += training
    clips.set_epoch(1)

    assert ids([*first_epoch, *clips]) == IDS[:8]


def test_set_epoch_undoes_a_preview_after_resuming_at_the_last_step_of_an_epoch(out):
    clips = stream(out).with_epoch(4)
    training = iter(clips)
    list(islice(training, 4))
    resumed = stream(out).with_epoch(4)
    resumed.load_state_dict(clips.state_dict())
    resumed.set_epoch(0)
    assert not list(resumed)

    next(iter(resumed))
    resumed.set_epoch(1)

    assert ids(resumed) == IDS[4:8]


def test_a_state_keeps_its_keys_because_distributed_checkpoints_require_all_of_them(out):
    clips = stream(out)
    next(iter(clips))

    keys = "start position steps seed rank worker num_readers division is_finished"
    assert set(clips.state_dict()) == set(keys.split())


def test_a_held_preview_that_ends_does_not_take_the_stream_back(out):
    clips = stream(out).with_epoch(2)
    preview = iter(clips)
    names = []
    for epoch in range(5):
        clips.set_epoch(epoch)
        names += ids(clips)
        next(preview, None)

    assert names == IDS[:10]


def test_accelerates_ranks_get_new_windows_in_unfinished_passes_after_a_finished_one(out):
    loaders = prepare_ranks(lambda: worldreel.ClipDataset(out, **RANDOM | {"frames": 13}))
    starts = [read_ranks(loaders)["c01"]] + [read_ranks(loaders, 3)["c01"] for _ in range(3)]

    assert sorted(starts) == [0, 4, 8, 12]


def test_set_epoch_undoes_a_preview_also_if_the_loader_had_fetched_ahead_of_it(out):
    clips = stream(out).with_epoch(4)
    training = iter(clips)
    first_epoch = [next(training)]
    clips.set_epoch(0)
    first_epoch += training
    next(iter(clips))
    clips.set_epoch(1)

    assert ids([*first_epoch, *clips]) == IDS[:8]


def test_a_new_loader_under_accelerate_continues_with_the_next_windows(out):
    datasets = [worldreel.ClipDataset(out, **RANDOM | {"frames": 13}) for _ in range(2)]
    starts = []
    for _ in range(2):
        loaders = prepare_ranks(iter(datasets).__next__)
        starts += [read_ranks(loaders)["c05"] for _ in range(3)]

    assert sorted(starts[:4]) == sorted(starts[2:]) == [0, 4, 8, 12]
