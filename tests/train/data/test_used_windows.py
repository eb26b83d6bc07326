"""The windows that are listed in advance must be those that indexing the stream gives, one position after the other."""

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from worldreel.train.config import Augmentations, Size
from worldreel.train.data.stream import Stream
from worldreel.train.data.used_windows import StreamRange, UsedWindows

SIZES = Size(frames=9, height=16, width=32), Size(frames=9, height=32, width=16)


def random_stream(dataset_folder, seed):
    """Returns a stream of clips with random datasets, weights, lengths and orientations."""
    rng = np.random.default_rng(seed)
    table = pq.read_table(dataset_folder / "selection.parquet")
    rows = []
    for number in range(rng.integers(3, 40)):
        height, width = rng.permutation([16, 32]).tolist()
        row = table.to_pylist()[0] | {"clip_id": f"clip{number}", "height": height, "width": width, "caption": "a room"}
        row["dataset"] = str(rng.choice(["a", "b", "c"]))
        row["weight"] = float(rng.choice([0.5, 1, 2]))
        row["num_frames"] = int(rng.choice([9, 9, 17]))
        rows.append(row)
    augmentations = Augmentations(mirror={} if seed % 2 else None)
    return Stream(
        pa.Table.from_pylist(rows, table.schema), seed=seed, batch=3, sizes=SIZES, augmentations=augmentations
    )


@pytest.mark.parametrize("seed", range(3))
def test_vectorized_clip_lookup_equals_indexing_the_stream(small, seed):
    stream = random_stream(small, seed)
    positions = np.concatenate([np.arange(40), np.random.default_rng(seed).integers(10**10, size=40)])

    assert stream.rows_at(positions).tolist() == [stream[position].row for position in positions.tolist()]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_ranks_together_list_each_distinct_sample_once_at_its_first_use(small, seed):
    """Three ranks divide the clips among themselves, to encode the samples' latents before training."""
    stream = random_stream(small, seed)
    ranges = [StreamRange(stream, range(5, 15)), StreamRange(stream.with_batch(2), range(15, 50))]
    expected = {}
    for range_index, positions in enumerate([range(15, 45), range(30, 100)]):
        for position in positions:
            expected.setdefault(ranges[range_index].stream[position].window, (range_index, position))

    uses = [use for share in range(3) for clip_uses in UsedWindows(ranges, share, 3) for use in clip_uses]

    assert sorted((use.range_index, use.sample.position) for use in uses) == sorted(expected.values())


def test_listing_the_distinct_samples_of_a_long_run_stops_early_on_a_small_dataset(small, monkeypatch):
    stream = Stream(small, sizes=SIZES, augmentations=Augmentations(mirror={"probability": 0}))
    positions = []
    look_up = Stream.__getitem__
    monkeypatch.setattr(
        Stream, "__getitem__", lambda self, position: positions.append(position) or look_up(self, position)
    )

    assert sum(map(len, UsedWindows([StreamRange(stream, range(10_000))]))) == 6
    assert len(positions) < 300
