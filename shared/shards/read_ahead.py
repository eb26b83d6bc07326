"""Hides the latency of a bucket from a loop that makes a request for each shard or clip."""

from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor

from .. import files


def map_ahead[Item, Value](
    read: Callable[[Item], Value], items: Iterable[Item], folder: str, depth: int = 8
) -> Iterator[Value]:
    """Works like `map`. If `folder` is in a bucket, threads compute up to `depth` results before they are needed."""
    if not files.is_remote(folder):
        yield from map(read, items)
        return

    pending = deque[Future[Value]]()
    with ThreadPoolExecutor(depth) as threads:
        for item in items:
            pending.append(threads.submit(read, item))
            if len(pending) == depth:
                yield pending.popleft().result()
        while pending:
            yield pending.popleft().result()
