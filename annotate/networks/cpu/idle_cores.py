"""Runs a network on several frames at once while cores are idle, as they are when there are fewer clips than workers.

More threads within torch would change the order of its sums, and so the labels. Processing whole frames in parallel
gives identical results.
"""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor

from ....shared.process import limits, system
from ....shared.process.clock import in_network

MAX_AT_ONCE = 8
"""The largest number of frames that are processed in parallel. Each takes some hundred MB."""


def map_frames[Item, Result](run: Callable[[Item], Result], items: Sequence[Item], *, on_cpu: bool) -> list[Result]:
    """Applies `run` to each item, in parallel threads if the work is on the CPU and some cores are idle.

    The results keep the order of the items. `run` must not change any state that its calls share.
    """
    import torch

    threads = torch.get_num_threads()
    num_parallel = min(len(items), MAX_AT_ONCE, free_cores() // threads) if on_cpu else 1
    if num_parallel <= 1:
        return [run(item) for item in items]
    with in_network(), ThreadPoolExecutor(num_parallel, initializer=torch.set_num_threads, initargs=(threads,)) as pool:
        return list(pool.map(run, items))


def free_cores() -> int:
    """Counts this process's cores that no other thread is using. Returns at least 1, and 1 if the load is unknown."""
    running = system.running_threads()
    if running == 0:
        return 1
    return max(limits.num_cores() - (running - 1), 1)
