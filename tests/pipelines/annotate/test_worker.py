"""What a worker reports beside the result of a task."""

import contextlib
import itertools
import warnings

import pytest

from tests.support.servers import bucket_server
from tests.support.workers import quick
from worldreel.pipelines.annotate import worker
from worldreel.pipelines.engine.tasks import Task
from worldreel.shared import files
from worldreel.shared.errors import UnreadInput


def test_worker_returns_warnings_about_ignored_input_with_its_result_and_shows_the_others(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def pack() -> dict[str, int]:
        warnings.warn("masks are missing", UnreadInput, stacklevel=1)
        warnings.warn("overflow", RuntimeWarning, stacklevel=1)
        return {"clips": 1}

    monkeypatch.setattr(worker.packing, "pack", pack)
    run = worker.TaskRunner(recipe={}, annotates=False, threads=1)
    with pytest.warns(RuntimeWarning, match="overflow"):
        assert run(Task(kind="pack", key="a", batch="a", timeout_s=1.0)) == {"clips": 1, "notes": ["masks are missing"]}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["cut", "annotate"])
def test_bucket_outage_at_any_request_is_never_mistaken_for_a_missing_video(kind, tmp_path, monkeypatch):
    with bucket_server.serve() as server:
        for name, value in server.environment.items():
            monkeypatch.setenv(name, value)
        bucket = server.create(f"returning-{kind}")
        entry = {"uri": f"{bucket}/in/a.mp4"}
        files.write_whole(entry["uri"], quick.video(tmp_path / "a.mp4", 0).read_bytes())
        runner = quick.QuickWorker(**quick.quick_worker(quick.recipe()).arguments)
        arguments = {
            "cut": {"to": f"{bucket}/a.json"},
            "annotate": {"cut_uri": f"{bucket}/a.json", "number": 0, "to": f"{bucket}/a.clip"},
        }

        def run(kind, gone=()):
            server.requests.clear()
            server.trouble = lambda: "gone" if len(server.requests) - 1 in gone else ""
            runner(Task(kind=kind, key="a", batch="s", arguments={"entry": entry, **arguments[kind]}, timeout_s=60))

        run("cut")
        run(kind)

        # During an outage, a task must succeed or raise StorageError, which is retried.
        for first, length in itertools.product(range(len(server.requests)), (1, 2, 3, 100)):
            with contextlib.suppress(files.StorageError):
                run(kind, range(first, first + length))

        # A video that is really missing is still reported.
        run("cut")
        files.remove(entry["uri"])
        with pytest.raises(files.NotFound, match=r"a\.mp4"):
            run(kind)
