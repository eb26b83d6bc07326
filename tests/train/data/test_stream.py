"""The order and the shares of the training stream's samples are compared with counts made by hand."""

import pickle
from collections import Counter

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from worldreel.shared.errors import InputError
from worldreel.shared.labels.pixel_filter import PixelFilter
from worldreel.shared.shards.selection import SELECTION
from worldreel.train.config import Size
from worldreel.train.data import clips
from worldreel.train.data.mixture import PERIOD, Schedule, derive_seed, permute
from worldreel.train.data.stream import Stream

SMALL = Size(frames=9, height=64, width=96)
LONG = Size(frames=17, height=64, width=64)


def selection(counts: dict[str, int], **columns) -> pa.Table:
    """Builds a clip table with `counts` clips of each dataset.

    Each keyword sets a column, to a constant or to a function of the clip's number.
    """
    rows = []
    for dataset, count in counts.items():
        for number in range(count):
            row = dict.fromkeys(SELECTION.names) | {
                "clip_id": f"{dataset}{number:05d}", "source": f"{dataset}/{number}.mp4", "dataset": dataset,
                "keep": True, "weight": 1.0, "outcome": "pass", "reasons": [], "split": "train", "num_frames": 9,
                "height": 64, "width": 96, "fps": 8.0, "caption": "", "work_key": f"{number}", "shard": "shards/a.tar",
                "parts": [],
            }  # fmt: skip
            rows.append(row | {name: value(number) if callable(value) else value for name, value in columns.items()})
    return pa.Table.from_pylist(rows, schema=SELECTION)


@pytest.mark.parametrize("size", [1, 2, 3, 5, 16, 17, 100, 4097])
def test_permutation_yields_every_index_exactly_once(size):
    assert sorted(permute(i, size, derive_seed("any")) for i in range(size)) == list(range(size))


def test_permutation_is_uniform_over_seeds():
    """Over 800 keys, each of 8 indices lands on each of 8 places about 100 times (six sigma: 57)."""
    places = np.zeros((8, 8), int)
    for seed in range(800):
        places[np.arange(8), [permute(i, 8, derive_seed(seed)) for i in range(8)]] += 1
    assert np.abs(places - 100).max() < 57


def test_weighted_round_robin_stays_close_to_the_target_shares_after_every_turn():
    schedule = Schedule({"a": 0.7, "b": 0.25, "c": 0.05})
    seen = Counter()

    for turn in range(PERIOD + 500):
        name, before = schedule[turn]
        assert before == seen[name]
        assert schedule.turn(name, before) == turn
        seen[name] += 1
        for other, share in (("a", 0.7), ("b", 0.25), ("c", 0.05)):
            assert abs(seen[other] - share * (turn + 1)) < 1.5

    assert schedule.count / PERIOD == pytest.approx([0.7, 0.25, 0.05], abs=1 / PERIOD)


def test_weighted_round_robin_gives_a_tiny_share_one_turn_per_period():
    assert Schedule({"a": 1.0, "b": 1e-9}).count.tolist() == [PERIOD - 1, 1]


@pytest.mark.parametrize("weights", [{}, {"a": 0.0}, {"a": 1.0, "b": -1.0}, {"a": float("nan")}])
def test_mixture_weights_must_be_present_finite_and_positive(weights):
    with pytest.raises(InputError, match="mixture"):
        Schedule(weights)


def test_sample_order_depends_only_on_the_seed_and_survives_pickling():
    table = selection({"a": 30, "b": 11})
    stream = Stream(table, seed=3, batch=4, sizes=[SMALL])
    samples = {position: stream[position] for position in (500, 0, 7, 10**12)}
    rebuilt = Stream(table, seed=3, batch=4, sizes=[SMALL])
    unpickled = pickle.loads(pickle.dumps(stream))

    for position, sample in samples.items():
        assert stream[position] == rebuilt[position] == unpickled[position] == sample
        assert stream.row(sample)["clip_id"] == sample.clip_id

    other_seed = Stream(table, seed=4, batch=4, sizes=[SMALL])
    assert [other_seed[i].clip_id for i in range(40)] != [stream[i].clip_id for i in range(40)]


@pytest.mark.parametrize("world", [1, 2, 4, 8])
def test_each_epoch_is_reshuffled_and_samples_every_clip_once_across_all_ranks(world):
    stream = Stream(selection({"a": 40}), seed=1, batch=8, sizes=[SMALL])

    orders = []
    for epoch in range(3):
        steps = range(epoch * 5, epoch * 5 + 5)
        sampled = [stream[p] for step in steps for rank in range(world) for p in stream.positions(step, rank, world)]
        assert [sample.position for sample in sampled] == list(range(epoch * 40, epoch * 40 + 40))
        assert {sample.epoch for sample in sampled} == {epoch}
        orders.append([sample.clip_id for sample in sampled])
        assert sorted(orders[-1]) == [f"a{i:05d}" for i in range(40)]

    assert orders[0] != orders[1] != orders[2]


@pytest.mark.slow
def test_datasets_are_sampled_in_proportion_to_their_mixture_weights():
    stream = Stream(selection({"a": 5, "b": 50, "c": 7}), batch=2, sizes=[SMALL], mixture={"a": 3.0, "b": 1.0})
    seen = Counter(stream[position].dataset for position in range(PERIOD))
    assert seen == {"a": 3072, "b": 1024}


@pytest.mark.slow
def test_bucketing_gives_each_step_one_size_and_preserves_the_dataset_mixture():
    """A tenth of dataset `a` and all of `b` get the size `LONG`, so its share is 0.1 * 0.75 + 0.25."""
    shape = {"height": 64, "width": lambda i: 64 if i % 10 == 0 else 96, "num_frames": 17}
    a = selection({"a": 100}, **shape)
    b = selection({"b": 30}, height=64, width=64, num_frames=17)
    stream = Stream(pa.concat_tables([a, b]), batch=2, sizes=[SMALL, LONG], mixture={"a": 0.75, "b": 0.25})

    samples = [stream[position] for position in range(2 * PERIOD)]

    assert all(sample.size == stream.size(sample.step) for sample in samples)
    assert sum(sample.size == LONG for sample in samples) / len(samples) == pytest.approx(0.325, abs=1 / PERIOD)
    assert sum(sample.dataset == "a" for sample in samples) / len(samples) == pytest.approx(0.75, abs=2 / PERIOD)
    epochs = {size: max(d.epoch for d in samples if d.dataset == "a" and d.size == size) for size in (SMALL, LONG)}
    assert abs(epochs[SMALL] - epochs[LONG]) <= 1  # the sizes of a dataset end their epochs together

    # `position_of` finds the n-th sample of each dataset and size.
    assert stream.sources() == [("a", LONG), ("a", SMALL), ("b", LONG)]
    for source in stream.sources():
        positions = [sample.position for sample in samples if (sample.dataset, sample.size) == source]
        assert [stream.position_of(*source, number) for number in (0, 1, 99)] == [
            positions[0],
            positions[1],
            positions[99],
        ]


def test_clip_with_triple_weight_is_sampled_three_times_per_epoch():
    stream = Stream(selection({"a": 6}, weight=lambda i: 1.5 if i == 2 else 0.5), batch=1, sizes=[SMALL])
    seen = Counter(stream[position].clip_id for position in range(8))
    assert seen["a00002"] == 3
    assert sum(seen.values()) == 8
    assert len(seen) == 6


def test_rejected_zero_weight_and_held_out_clips_are_never_sampled():
    table = selection(
        {"a": 12}, keep=lambda i: i != 1, weight=lambda i: float(i != 2), split=lambda i: "test" if i == 3 else "train"
    )
    stream = Stream(table, sizes=[SMALL])

    assert {stream[position].clip_id for position in range(100)} == {
        f"a{i:05d}" for i in range(12) if i not in (1, 2, 3)
    }


def test_default_training_sizes_are_the_clip_shapes_rounded_down():
    shape = {"num_frames": lambda i: 9 + 7 * (i % 2), "height": 100, "width": lambda i: 160 + 10 * (i % 2)}
    stream = Stream(selection({"a": 8}, **shape))
    assert {str(stream[position].size) for position in range(20)} == {"9x96x160"}

    shape["num_frames"] = lambda i: 9 + 8 * (i % 2)
    stream = Stream(selection({"a": 8}, **shape))
    assert {str(stream[position].size) for position in range(20)} == {"9x96x160", "17x96x160"}


def test_clips_shorter_than_every_training_size_are_counted_and_skipped():
    stream = Stream(selection({"a": 8}, num_frames=lambda i: 5 if i < 3 else 9), sizes=[SMALL])
    assert stream.num_too_short == 3
    assert {stream[position].clip_id for position in range(5)} == {f"a{i:05d}" for i in range(3, 8)}


def test_stream_hash_depends_on_clips_weights_and_labels_but_not_on_table_chunking():
    table = selection({"a": 12})
    same = Stream(pa.concat_tables([table.slice(0, 5), table.slice(5)]), sizes=[SMALL])
    assert same.hash == Stream(table, sizes=[SMALL]).hash

    others = [selection({"a": 13}), selection({"a": 12}, weight=2.0), selection({"a": 12}, work_key="new")]
    assert len({Stream(other, sizes=[SMALL]).hash for other in [table, *others]}) == 4


@pytest.mark.parametrize(
    ("pixels", "expected"),
    [
        (PixelFilter(), "bb496c8c2ff42ad97d6801f05994ea96"),
        (PixelFilter(min_confidence=0.1, soft_weights=False), "c46fd31c1b49b043fdbaeee42fc1597c"),
    ],
)
def test_stream_hashes_are_those_that_the_checkpoints_of_release_0_3_0_store(pixels, expected):
    stream = Stream(selection({"a": 2}).replace_schema_metadata(pixels.metadata()), sizes=[SMALL])
    assert (stream.hash, stream.exclusions_hash) == (expected, "cc5aeaed27928b60fbfd067f7d13ce53")


def test_stream_rejects_a_missing_or_incomplete_selection_file(tmp_path):
    with pytest.raises(InputError, match=r"selection.parquet does not exist: run `worldreel curate .*` first"):
        Stream(tmp_path)

    pq.write_table(pa.table({"clip_id": ["a"]}), tmp_path / "selection.parquet")
    with pytest.raises(InputError, match="no column caption, dataset"):
        Stream(tmp_path)


def test_stream_rejects_a_dataset_whose_clips_are_all_rejected_or_too_short():
    with pytest.raises(InputError, match=r"no clip to train on.*kept 0 of 2"):
        Stream(selection({"a": 2}, keep=False))
    with pytest.raises(InputError, match="no clip has 49 frames"):
        Stream(selection({"a": 2}), sizes=[Size()])
    with pytest.raises(InputError, match="at least 9 frames and 16 pixels"):
        Stream(selection({"a": 2}, num_frames=8))


def test_stream_rejects_a_mixture_with_an_unknown_dataset():
    with pytest.raises(InputError, match="mixture names z, but the selection has clips of a"):
        Stream(selection({"a": 2}), sizes=[SMALL], mixture={"z": 1.0})


def test_stream_rejects_a_batch_size_that_the_ranks_do_not_divide():
    with pytest.raises(InputError, match="batch of 6 does not divide among 4 ranks"):
        Stream(selection({"a": 2}), sizes=[SMALL], batch=6).positions(0, 0, 4)


def test_stream_rejects_a_negative_position():
    with pytest.raises(InputError, match="cannot be negative"):
        Stream(selection({"a": 2}), sizes=[SMALL])[-1]


@pytest.mark.parametrize("wrong", [{"frames": 48}, {"width": 360, "height": 240}, {"height": 250}])
def test_invalid_training_size_is_rejected_with_the_nearest_valid_one(wrong):
    """At 240 x 360, for example, one model would silently return only 44 of the 45 latent columns."""
    with pytest.raises(
        ValueError, match=r"expected 8N\+1 frames and sides that are multiples of 16, the nearest is \d+x\d+x\d+"
    ):
        Size(**wrong)


@pytest.mark.parametrize("in_memory", [0, 100])
def test_stream_from_a_parquet_file_equals_the_stream_from_the_same_table_in_memory(tmp_path, monkeypatch, in_memory):
    """A small file is loaded whole, and a large one is mapped from a temporary copy."""
    monkeypatch.setattr(clips, "MIN_SHARED_ROWS", in_memory)
    table = selection({"a": 40, "b": 20}, keep=lambda i: i % 3 > 0)
    pq.write_table(table, tmp_path / "selection.parquet", row_group_size=7)
    stream = Stream(tmp_path, sizes=[SMALL])
    from_table = Stream(table, sizes=[SMALL])

    assert stream.hash == from_table.hash
    pq.write_table(table.slice(1), tmp_path / "selection.parquet")  # `curate` may run during training
    unpickled = pickle.loads(pickle.dumps(stream))
    for position in range(50):
        assert stream[position] == unpickled[position] == from_table[position]
        assert unpickled.row(stream[position]) == from_table.row(from_table[position])


@pytest.mark.parametrize("shard", ["/etc/passwd", "../other/shards/x.tar", "s3://elsewhere/x.tar"])
def test_shard_paths_outside_the_dataset_folder_are_rejected_unless_allowed(tmp_path, shard):
    table = selection({"a": 2}, shard=lambda number: (shard, "shards/x.tar")[number])
    pq.write_table(table, tmp_path / "selection.parquet")

    with pytest.raises(InputError, match=rf"shard '{shard}' leads out of the folder"):
        Stream(tmp_path, sizes=[SMALL])
    assert Stream(clips.Selection(tmp_path, shards_elsewhere=True), sizes=[SMALL]).num_clips == 2


def test_stream_reports_the_most_often_sampled_frame_rate():
    """Clips that are too short do not count, and a mixture decides instead of the numbers of clips."""
    many = selection({"many": 5}, fps=23.976)
    few = selection({"few": 2}, fps=16.0)
    table = pa.concat_tables([many, few, selection({"short": 9}, num_frames=5)])

    assert Stream(table, sizes=[SMALL]).fps == 23.976
    assert Stream(table, sizes=[SMALL], mixture={"many": 0.4, "few": 0.6}).fps == 16.0
