"""Garbage collection pauses for large imports, and for nothing else."""

import gc
import sys
from importlib import import_module

import pytest

from worldreel.shared.process import heap


@pytest.fixture
def frozen(monkeypatch) -> list[bool]:
    """Records each freeze instead of making it, because frozen garbage would stay in pytest's process."""
    calls = []
    monkeypatch.setattr(gc, "freeze", lambda: calls.append(True))
    return calls


def test_imports_run_without_collection_and_are_then_frozen(frozen, tmp_path, monkeypatch):
    (tmp_path / "large_library.py").write_text("import gc\ncollects = gc.isenabled()")
    monkeypatch.syspath_prepend(tmp_path)

    with heap.importing():
        import_module("large_library")

    assert not sys.modules.pop("large_library").collects
    assert frozen
    assert gc.isenabled()


def test_repeating_an_import_freezes_no_garbage(frozen):
    with heap.importing():
        import_module("json")

    assert not frozen


def test_collection_resumes_after_a_failed_import(frozen):
    with pytest.raises(ModuleNotFoundError), heap.importing():
        import_module("no_such_library")

    assert gc.isenabled()
