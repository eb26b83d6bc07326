"""The law of leaks: what a user dropped, held out or keeps private reaches no consumer, with default options.

A history is a random order of a user's commands. After each, an independent model says which footage may be where:

* No dropped or removed footage is in an export, a publication, a reader's items or a training sample.
* No held-out footage is in a training sample or a training list. Both rules cover edited copies.
* No path, address or key is in anything that is meant to be shared.
* All other footage does arrive, and only a removal deletes a clip.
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
from tests.support.training import runs

CHANGES = (History.add_copies, History.curate, History.review, History.remove)
USES = (History.export, History.publish, History.read)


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


@pytest.mark.slow
@pytest.mark.usefixtures("with_cached_work", "without_plots")
@pytest.mark.parametrize("seed", [0, 1, 2, 4])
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
