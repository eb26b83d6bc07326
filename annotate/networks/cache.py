"""A cache of network outputs on disk, for benchmarks that label the same frames many times.

It is off unless the environment variable WORLDREEL_NETWORK_CACHE names a folder. Entries are never removed.
"""

import hashlib
import os
from collections.abc import Callable, Sequence
from pathlib import Path

import numpy as np

from ...shared import files
from ...shared.process.clock import in_network

VARIABLE = "WORLDREEL_NETWORK_CACHE"

Arrays = Sequence[np.ndarray]


@in_network()
def cached(network: str, inputs: Arrays, compute: Callable[[], Arrays]) -> Arrays:
    """Loads a network's outputs for these inputs from the disk cache, or calls `compute` and stores them.

    `network` must name the weights and every option that changes the output. If the cache is off, this only calls
    `compute`.
    """
    folder = os.environ.get(VARIABLE)
    if not folder:
        return compute()

    key = hashlib.sha256(network.encode())
    for array in inputs:
        key.update(f"{array.shape}{array.dtype}".encode() + array.tobytes())
    path = Path(folder, f"{key.hexdigest()[:32]}.npz")
    if path.exists():
        with np.load(path, allow_pickle=False) as stored:
            return list(stored.values())

    outputs = compute()
    files.write_whole(path, lambda file: np.savez(file, *outputs))
    return outputs
