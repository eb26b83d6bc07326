"""Sends many requests to a bucket at once."""

from collections.abc import Callable, Collection
from concurrent.futures import ThreadPoolExecutor

from .uris import is_remote

_REQUESTS = 16


def for_each[T](action: Callable[[str], T], uris: Collection[str]) -> list[T]:
    """Calls `action` on each URI, and returns the results in order.

    If the first URI is remote, all are handled in parallel threads, because each request costs a round trip.
    """
    if len(uris) < 2 or not is_remote(next(iter(uris))):
        return [action(uri) for uri in uris]
    with ThreadPoolExecutor(_REQUESTS) as requests:
        return list(requests.map(action, uris))
