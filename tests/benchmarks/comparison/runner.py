"""Runs the scripts of this folder with any version of the source, and caches what they write."""

import subprocess
import sys
import tempfile
from collections.abc import Mapping
from functools import cached_property
from importlib import metadata
from pathlib import Path

from tests.benchmarks.comparison import record
from tests.benchmarks.stability import versions
from tests.support import commits
from worldreel.annotate.networks import cache as network_cache
from worldreel.shared import files
from worldreel.shared.errors import InputError
from worldreel.shared.version import COMMIT_FILE

HERE = Path(__file__).parent
SHARED_CODE = (
    HERE / "command_line.py",
    HERE / "full_clip.py",
    HERE / "record.py",
    HERE / "training_runs.py",
    versions.ROOT / "tests" / "support" / "observing.py",
)
"""What the scripts import from outside the product."""
QUOTED_LINES = 12


class ScriptError(Exception):
    """A script has failed with one version, so its part cannot be compared."""


class Runner:
    """One version of the source. Its scripts run from a copy in `work`, so the checkout may be edited meanwhile."""

    def __init__(self, name: str, source: Mapping[str, bytes], work: Path, cache: Path) -> None:
        if source.keys().isdisjoint(commits.ENTRY_FILES):
            raise InputError(f"{name}: has no package worldreel, so it is too old to be compared. Name a later commit.")
        self.name = name
        # Without this file, both versions write the same version number into a model's files and their checksums.
        self._source = {path: content for path, content in source.items() if path != COMMIT_FILE}
        self._work = work
        self._cache = cache

    def observe(self, script: str, *arguments: object) -> record.Record:
        return record.load(self.run(script, *arguments))

    def run(self, script: str, *arguments: object) -> Path:
        """Returns the folder that a script has written. It runs only if the cache lacks that folder."""
        texts = list(map(str, arguments))
        key = versions.make_cache_key(self._source, [*texts, _describe_setup()], [HERE / f"{script}.py", *SHARED_CODE])
        entry = self._cache / f"{script}-{key}"
        if (entry / record.DO_NOT_CACHE).exists():
            files.remove_folder(entry)
        if entry.exists():
            return entry

        print(f"Running {script} with {self.name}", file=sys.stderr, flush=True)
        with tempfile.TemporaryDirectory(dir=self._cache) as temporary:
            folder = Path(temporary, "result")
            folder.mkdir()
            self._execute(script, texts, folder)
            move_into_cache(folder, entry)
        return entry

    def _execute(self, script: str, arguments: list[str], folder: Path) -> None:
        command = [sys.executable, "-P", "-m", f"{__package__}.{script}", *arguments]
        done = subprocess.run(command, cwd=folder, env=self._environment, capture_output=True, text=True)
        if done.returncode:
            errors, _, _ = done.stderr.partition("nanobind: leaked")  # Triton's report at exit would hide the cause
            last_lines = errors.splitlines()[-QUOTED_LINES:]
            title = f"{script} failed with {self.name} (exit code {done.returncode}):"
            raise ScriptError("\n    ".join([title, *last_lines]))

    @cached_property
    def _environment(self) -> dict[str, str]:
        environment = versions.write_source(self._source, self._work)
        environment["OMP_NUM_THREADS"] = "1"  # the last bits of a sum depend on the number of threads
        environment.pop(network_cache.VARIABLE, None)  # shared outputs would hide a change to a network's code
        return environment


def move_into_cache(folder: Path, entry: Path) -> None:
    """Renames a finished folder, unless an earlier or a simultaneous comparison has stored the same."""
    try:
        folder.rename(entry)
    except OSError:
        if not entry.is_dir():
            raise


def _describe_setup() -> str:
    """Names what results depend on besides the source: Python and the libraries."""
    libraries = (package for package in metadata.distributions() if package.name != "worldreel")
    return " ".join([sys.version, *sorted(f"{library.name}=={library.version}" for library in libraries)])
