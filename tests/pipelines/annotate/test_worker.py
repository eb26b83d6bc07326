"""What a worker reports beside the result of a task."""

import warnings

import pytest

from worldreel.pipelines.annotate import worker
from worldreel.pipelines.engine.tasks import Task
from worldreel.shared.errors import UnreadInput


def test_unread_input_becomes_a_note_and_other_warnings_are_shown(monkeypatch: pytest.MonkeyPatch) -> None:
    def pack() -> dict[str, int]:
        warnings.warn("masks are missing", UnreadInput, stacklevel=1)
        warnings.warn("overflow", RuntimeWarning, stacklevel=1)
        return {"clips": 1}

    monkeypatch.setattr(worker.packing, "pack", pack)
    run = worker.TaskRunner(recipe={}, annotates=False, threads=1)
    with pytest.warns(RuntimeWarning, match="overflow"):
        assert run(Task(kind="pack", key="a", shard="a", timeout_s=1.0)) == {"clips": 1, "notes": ["masks are missing"]}
