"""Benchmarks are run rarely, so a name that moved would break `make bench` unnoticed."""

import re
from importlib import import_module
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
FOLDER = ROOT / "tests" / "benchmarks"
NAMES = sorted(path.stem for path in FOLDER.glob("bench_*.py"))


def test_every_benchmark_can_be_imported() -> None:
    for name in NAMES:
        import_module(f"tests.benchmarks.{name}")


def test_the_docs_cite_every_benchmark() -> None:
    cited = {name for page in (ROOT / "docs").glob("*.md") for name in re.findall(r"bench_\w+", page.read_text())}
    assert set(NAMES) <= cited
