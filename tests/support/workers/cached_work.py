"""Caches the costly pure functions below the commands, for tests that run them again and again on the same few clips.

A result is reused only for arguments with the very same content, and every caller gets its own copy. What decides which
work is done, and what records it, always runs. A test must not patch anything that a cached function calls.
"""

import functools
import hashlib
import pickle
import pkgutil
from collections.abc import Callable
from copy import deepcopy
from pathlib import Path
from types import FunctionType, SimpleNamespace
from typing import Any

import pyarrow as pa
import pytest
import torch

PURE = (
    "annotate.cameras.geometry.bundle.solve",
    "curate.measure.scores",
    "pipelines.evaluate.audit.evidence.measure_flow",
    "pipelines.evaluate.audit.worker.examine",
    "pipelines.evaluate.labels.run.compare",
    "pipelines.evaluate.thresholds.run.compare",
    "shared.config.yaml_text.copy",
    "shared.shards.codecs.encode_rgb",
    "shared.shards.members._encode_array",
    "shared.shards.members.decode_member",
    "shared.shards.writing.to_parquet",
    "train.generate.outputs.with_scene",
)
"""Functions that depend only on their arguments, by the names under which their callers look them up."""
READERS = ("shared.shards.reading.read_table", "train.saved.loading.load")
"""Functions that also depend on the content of the file or folder that their first argument names."""


def install(patch: pytest.MonkeyPatch) -> None:
    """Replaces the functions with cached ones, which start empty."""
    for names, wrap in ((PURE, cached), (READERS, cached_reader)):
        for name in names:
            patch.setattr(f"worldreel.{name}", wrap(pkgutil.resolve_name(f"worldreel.{name}")))

    name = "worldreel.annotate.motion.evidence.load"
    load = pkgutil.resolve_name(name)
    patch.setattr(name, functools.cache(lambda device, every: cached(load(device, every))))


def cached(function: Callable[..., Any], read_state: Callable[..., Any] = lambda *_, **__: None) -> Callable[..., Any]:
    """Caches a function by the content of its arguments, and by what `read_state` returns for them.

    The first repeated call is computed anyway and must give the same result, so that the cache hides no randomness.
    """
    results: dict[bytes, Any] = {}
    is_checked = False

    @functools.wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        nonlocal is_checked
        key = _hash((arguments, options, read_state(*arguments, **options)))
        if key in results and is_checked:
            return _copy(results[key])

        result = function(*arguments, **options)
        if key in results:
            if _hash(_copy(result)) != _hash(results[key]):
                pytest.fail(f"{function.__qualname__} gave two results for the same arguments")
            is_checked = True
        results[key] = _copy(result)
        return result

    return call


def cached_reader(function: Callable[..., Any]) -> Callable[..., Any]:
    """Caches a function that reads a local file or folder. It always runs for a bucket, or for a missing path."""
    from_cache = cached(function, lambda path, *_: _read_files(Path(path)))
    return lambda path, *arguments: (from_cache if Path(path).exists() else function)(path, *arguments)


def _read_files(path: Path) -> list[tuple[str, bytes]]:
    paths = sorted(path.rglob("*")) if path.is_dir() else [path]
    return [(str(file.absolute()), file.read_bytes()) for file in paths if file.is_file()]


def _copy(value: Any) -> Any:
    return value if isinstance(value, pa.Table) else deepcopy(value)  # tables are immutable, and slow to copy


def _hash(value: Any) -> bytes:
    digest = hashlib.sha256()
    pickler = _ContentPickler(SimpleNamespace(write=digest.update), protocol=5)
    pickler.fast = True  # equal objects must give equal bytes, whether or not they are identical
    pickler.dump(value)
    return digest.digest()


class _ContentPickler(pickle.Pickler):
    """Writes what a value contains, for hashing. Plain `pickle` writes a tensor's address, and refuses a closure."""

    def reducer_override(self, value: Any) -> Any:
        if isinstance(value, torch.Tensor):
            return tuple, ((value.numpy(force=True),),)
        if isinstance(value, pa.Table):
            return tuple, ((value.schema.serialize().to_pybytes(), value.to_pylist()),)
        if isinstance(value, FunctionType) and "<" in value.__qualname__:
            cells = [cell.cell_contents for cell in value.__closure__ or ()]
            return tuple, ((value.__qualname__, value.__code__.co_firstlineno, value.__defaults__, cells),)
        return NotImplemented
