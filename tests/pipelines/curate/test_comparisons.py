"""`curate` has workers compare the frames if there are many, and gets the same result."""

import tempfile
from pathlib import Path

import pytest

from tests.curate.corpus.test_duplicates import fixed_camera_take, write
from tests.support.command import refusal, terminal_output
from tests.support.curation import selected
from worldreel.pipelines.engine import cpu_workers
from worldreel.shared.shards import stored_frames

pytestmark = pytest.mark.slow


@pytest.fixture
def out(tmp_path: Path) -> str:
    clips = {f"{kind}{angle}": fixed_camera_take(angle) for angle in range(2) for kind in ("take", "copy")}
    return write(tmp_path, clips, phash=7)


def test_only_a_large_search_starts_workers_and_shows_the_time_left(out: str, monkeypatch: pytest.MonkeyPatch) -> None:
    pools = []
    start_pool = cpu_workers.start_pool
    monkeypatch.setattr(cpu_workers, "start_pool", lambda *arguments: pools.append(1) or start_pool(*arguments))
    assert " left" not in terminal_output("curate", out, "--workers=2", "--dry-run")
    assert not pools

    for name in ("_MIN_CALLS_FOR_WORKERS", "_MIN_CALLS_FOR_PROGRESS", "_CALLS_PER_BATCH"):
        monkeypatch.setattr(stored_frames, name, 1)
    assert " s left" in terminal_output("curate", out, "--workers=2", "--set=report.previews=0")
    assert len(pools) == 1
    assert sorted(name[-1] for name, clip in selected(out).items() if clip["keep"]) == ["0", "1"]


def test_a_full_temporary_folder_is_named(out: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(tempfile, "TemporaryFile", lambda **_: Path("/dev/full").open("r+b"))  # noqa: SIM115
    assert f"{tempfile.gettempdir()}: cannot write a temporary file" in refusal("curate", out, "--dry-run")
