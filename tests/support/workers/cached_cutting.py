"""Caches the image analysis that cutting runs on every video, because hundreds of tests cut the same few videos.

The cached functions depend only on their arguments, and a result is reused only for the very same arguments.
"""

import contextlib
import functools
import hashlib
import pickle
from collections.abc import Callable, Iterator
from contextvars import ContextVar
from copy import deepcopy
from typing import Any

from worldreel.annotate.ingest import layout, overlays, wide_lens

_is_enabled = ContextVar("is_enabled", default=False)


@contextlib.contextmanager
def enabled() -> Iterator[None]:
    """Uses the cache in this thread during the block. All other code keeps computing every result."""
    token = _is_enabled.set(True)
    try:
        yield
    finally:
        _is_enabled.reset(token)


def _cached(function: Callable[..., Any]) -> Callable[..., Any]:
    results: dict[bytes, Any] = {}

    @functools.wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        if not _is_enabled.get():
            return function(*arguments, **options)
        key = hashlib.sha256(pickle.dumps((arguments, options))).digest()
        if key not in results:
            results[key] = function(*arguments, **options)
        return deepcopy(results[key])

    return call


layout.find = _cached(layout.find)
overlays.find = _cached(overlays.find)
wide_lens._find_correspondences = _cached(wide_lens._find_correspondences)
