"""The law of leaks: what a user dropped, held out or keeps private reaches no consumer, with default options.

A history is a random order of a user's commands. After each, an independent model says which footage may be where:

* No dropped or removed footage is in an export, a publication, a reader's items or a training sample.
* No held-out footage is in a training sample or a training list. Both rules cover edited copies.
* No path, address or key is in anything that is meant to be shared.
* All other footage does arrive, and only a removal deletes a clip.

One kind of history goes through every consumer. The other is cheap, and has the commands that might undo a decision:
moving videos, naming them in another way, correcting ranges, reviewing, and whatever a message advises. In it, no drop,
removal, split, caption or licence may be lost.
"""

import functools
import random
import tarfile
import threading
from collections.abc import Iterator
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import numpy as np
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from tests.support.leaks import footage, markers
from tests.support.leaks.history import LOCAL, MERGED, REMOTE, SITE, History
from tests.support.leaks.markers import HOST, MARKER
from tests.support.leaks.upkeep import Step, Upkeep
from tests.support.training import runs
from tests.support.workers.threads import ThreadPool

CHANGES = (History.add_copies, History.curate, History.drop, History.remove)
USES = (History.export, History.publish, History.read)
STEPS: dict[str, tuple[Step, ...]] = {
    "names": (
        Upkeep.drop_by_list,
        Upkeep.remove,
        Upkeep.correct_values,
        Upkeep.change_split_by_option,
        Upkeep.name_one_file,
        Upkeep.name_pattern,
        Upkeep.move_videos,
        Upkeep.mistype_drop_list,
        Upkeep.move_into_split_folder,
        Upkeep.rename_root,
    ),
    "reviews": (
        Upkeep.approve_labels,
        Upkeep.remove,
        Upkeep.approve_labels,
        Upkeep.drop_by_review,
        Upkeep.save_over_reviews,
        Upkeep.declare_not_a_copy,
        Upkeep.name_list,
    ),
    "sources": (
        Upkeep.add_other_source,
        Upkeep.add_list_named_like_a_split,
        Upkeep.change_split_by_list,
        Upkeep.convert_video,
        Upkeep.copy_into_test_folder,
        Upkeep.add_and_delete_broken_file,
        Upkeep.name_folder,
    ),
    "ranges": (
        Upkeep.correct_range_and_replace,
        Upkeep.drop_part_of_recording,
        Upkeep.correct_range_and_keep,
        Upkeep.drop_recording_by_list,
        Upkeep.move_recording,
    ),
    "copied ranges": (
        Upkeep.drop_recording_whose_ranges_lie_in_two_copies,
        Upkeep.join_ranges_of_two_splits,
        Upkeep.remove_skipped_copy,
    ),
}
"""Every step, in short histories that put each decision before the commands that might undo it."""


class QuietHandler(SimpleHTTPRequestHandler):
    def log_message(self, format: str, *args: object) -> None:
        pass


@pytest.fixture
def address(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    """Goes to a marked folder, sets marked keys, and returns the address of a server for the user's remote videos."""
    home = tmp_path / f"home-{MARKER}"
    home.mkdir()
    monkeypatch.chdir(home)
    for name in ("HF_TOKEN", "OPENAI_API_KEY", "AWS_SECRET_ACCESS_KEY"):
        monkeypatch.setenv(name, f"key-{MARKER}")

    with ThreadingHTTPServer((HOST, 0), functools.partial(QuietHandler, directory=home / SITE.parent)) as server:
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield f"{HOST}:{server.server_port}"
        server.shutdown()


@pytest.fixture
def with_quick_labels(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Goes to an empty folder, and gives the command `annotate` workers that label instantly."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(
        "worldreel.pipelines.annotate.pools.make_pool_factory", lambda recipe, *_, **__: lambda: ThreadPool(recipe, 1)
    )


def for_release(*seeds: int) -> list[object]:
    return [pytest.param(seed, marks=pytest.mark.release) for seed in seeds]


@pytest.mark.slow
@pytest.mark.usefixtures("with_cached_work", "without_plots")
@pytest.mark.parametrize("seed", [10, *for_release(0, 1, 2, 4)])
def test_nothing_leaks_and_nothing_is_lost(seed: int, address: str) -> None:
    rng = random.Random(seed)
    history = History(seed, address)
    for name in (LOCAL, REMOTE):
        history.begin(name)

    changes = [(change, name) for change in CHANGES for name in (LOCAL, REMOTE)]
    for change, name in rng.sample(changes, len(changes)):
        change(history, name)
        rng.choice(USES)(history, name)
        history.check_stored_clips()

    history.publish_model(history.train(LOCAL, REMOTE))
    for use in USES:
        use(history, rng.choice((LOCAL, REMOTE)))

    history.merge()
    for use in USES:
        use(history, MERGED)
    with runs.only_steps():
        history.train(MERGED)
    history.check_stored_clips()


@pytest.mark.slow
@pytest.mark.usefixtures("with_cached_work", "with_quick_labels")
@pytest.mark.parametrize("topic", STEPS)
def test_no_later_command_undoes_a_decision(topic: str) -> None:
    Upkeep(0, runs_viewers=topic == "sources").run(STEPS[topic])


@pytest.mark.release
@pytest.mark.usefixtures("with_cached_work", "with_quick_labels")
@pytest.mark.parametrize("seed", [1, 2, 3])
@pytest.mark.parametrize(
    "topics", [("names", "reviews", "sources", "ranges"), ("names", "copied ranges")], ids=" ".join
)
def test_decisions_hold_in_any_order(topics: tuple[str, ...], seed: int) -> None:
    """There is not enough distinct footage for all steps in one history."""
    steps = list(dict.fromkeys(step for topic in topics for step in STEPS[topic]))
    Upkeep(seed, runs_viewers=True).run(random.Random(seed).sample(steps, len(steps)))


@pytest.mark.parametrize("edit", [None, *footage.EDITS])
def test_footage_is_recognized_in_every_copy(edit: str | None) -> None:
    numbers = [0, 5, footage.COUNT - 1]
    assert [footage.recognize_video(footage.encode(number, edit, 0)) for number in numbers] == numbers


def test_markers_are_found_in_compressed_files_and_inside_tars(tmp_path: Path) -> None:
    text = f"/home/{MARKER}/" * 50
    np.savez_compressed(tmp_path / "a.npz", source=text, harmless=np.arange(3))
    pq.write_table(pa.table({"source": [text]}), tmp_path / "b.parquet", compression="gzip", write_statistics=False)
    with tarfile.open(tmp_path / "c.tar", "w") as tar:
        tar.add(tmp_path / "a.npz", "a.npz")

    assert markers.find(tmp_path) == ["a.npz/source.npy", "b.parquet", "c.tar/a.npz/source.npy"]
