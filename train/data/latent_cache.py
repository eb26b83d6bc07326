"""The latent cache, on a disk or in a bucket. Once a sample is encoded, neither its frames nor its flow are read.

FOLDER/{identity}/{name}.clip holds one window: the posteriors of both videos, and the first frame. Some bases encode
that again under fresh noise at every step; for the others its latent is there too. `identity` is a hash of the VAE's
weights and precision, the geometry video's encoding and the pixel filter. `name` is a hash of the `Window` and of the
clip's record, which has the checksum of every member (the overlay too). So a changed clip, verdict, augmentation, VAE
or option leads to another file, and nothing stale can be read. Files are written atomically and have checksums. Ranks
and runs may share the folder.
"""

import hashlib
import logging
import math
import shutil
import threading
from collections.abc import Collection, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import torch
from jaxtyping import Bool, UInt8
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ...shared import files, shards
from ...shared.errors import InputError
from ...shared.files import StorageError
from ...shared.files.paths import AnyPath
from . import cache_entries, targets
from .sample import Batch, Encoded
from .window import Window

log = logging.getLogger(__name__)

_MEMBER = "latents.safetensors"
MAX_WAITING = 4
"""Batches that may wait to be written before the trainer waits for the disk."""


@dataclass(frozen=True, kw_only=True, eq=False)
class CachedWindow:
    """One entry of the latent cache: a training sample's VAE latents and its first frame."""

    encoded: Encoded
    """The window's latents, as a batch of one."""
    first_frame: UInt8[Tensor, "H W 3"]
    has_depth: Bool[Tensor, ""]
    has_flow: Bool[Tensor, ""]

    @property
    def num_bytes(self) -> int:
        return self.first_frame.nbytes + sum(tensor.nbytes for tensor in self.encoded.tensors().values())


@dataclass(frozen=True, kw_only=True)
class LatentCache:
    """A folder of precomputed VAE latents, with one file for each training sample.

    `identity` is a hash of the VAE and the encoding options. The object has no state, so every worker can have its own.
    """

    folder: AnyPath
    identity: str

    def name(self, clip_id: str, record: Mapping[str, bytes], window: Window) -> str:
        """Computes the key under which a training sample's VAE latents are cached.

        It hashes the clip's content, and the sample's frame range, size, excluded labels and augmentations. `record`
        holds the files that identify the content, usually the clip's metadata with its checksums.
        """
        digest = hashlib.blake2b(f"{self.identity}/{window.start}/{window.size}".encode(), digest_size=16)

        # The clip's row number cannot identify it, because that may change with each curation.
        for suffix, data in sorted(record.items()):
            digest.update(f"/{suffix}/{len(data)}/".encode())
            digest.update(data)
        digest.update(",".join(sorted(window.unusable_labels)).encode())
        digest.update("".join(f"/{variant}" for variant in window.variants).encode())
        return cache_entries.name(clip_id, digest.digest())

    def has(self, name: str) -> bool:
        """Checks whether a sample has a file in the cache, without reading it. The file may still be damaged."""
        return files.exists(self._path(name))

    def read(self, name: str) -> CachedWindow | None:
        """Loads a sample's latents from the cache. Returns None if their file is missing or damaged."""
        try:
            tensors = load(shards.read_artifact(self._path(name))[1][_MEMBER])
            first, has_depth, has_flow = (tensors.pop(key) for key in ("first", "has_depth", "has_flow"))
            return CachedWindow(encoded=Encoded(**tensors), first_frame=first, has_depth=has_depth, has_flow=has_flow)
        except ValueError, KeyError, TypeError, SafetensorError:
            return None

    def write(self, name: str, clip_id: str, window: CachedWindow) -> int:
        """Stores a sample's latents and first frame under the key `name`, and returns their serialized size."""
        others = {"first": window.first_frame, "has_depth": window.has_depth, "has_flow": window.has_flow}
        data = save({key: tensor.contiguous() for key, tensor in (window.encoded.tensors() | others).items()})
        shards.write_artifact(self._path(name), clip_id, {_MEMBER: data}, {})
        return len(data)

    def num_bytes(self) -> int:
        """Sums the sizes of all windows of this VAE and its options. It lists them, which is slow in a large cache."""
        return sum(files.sizes(self.folder / self.identity).values())

    def _path(self, name: str) -> AnyPath:
        return self.folder / self.identity / f"{name}{cache_entries.SUFFIX}"


def delete_clips(folder: AnyPath, clip_ids: Collection[str]) -> int:
    """Deletes the windows of these clips from a latent cache, for every VAE. Returns their number."""
    return cache_entries.delete(folder.glob(f"*/*{cache_entries.SUFFIX}"), clip_ids)


class LatentWriter:
    """Writes the VAE latents that one rank encodes to the latent cache, in background threads.

    It stops when the cache reaches its limit, when the disk is nearly full, or when a write fails. It deletes nothing:
    every epoch has another order, so the oldest file is as likely to be needed next as any other.
    """

    def __init__(
        self, cache: LatentCache, max_gb: float | None, *, reserved_bytes: float = 0.0, num_writers: int = 1
    ) -> None:
        """Sets up the background writer of VAE latents, and computes how many bytes this rank may add to the cache.

        Args:
            cache: The cache to write to.
            max_gb: The size limit of the cache in GiB, or None if it has none.
            reserved_bytes: The space that must stay free if the cache is on a disk.
            num_writers: The number of ranks that write to this folder. Each may fill an equal share of what the limit
                leaves, so that none has to list the folder again.
        """
        self.cache = cache
        self.is_full = False
        self._reserved_bytes = reserved_bytes
        self._num_writers = num_writers
        self._allowed_bytes = math.inf if max_gb is None else (max_gb * 2**30 - cache.num_bytes()) / num_writers
        self._lock = threading.Lock()
        self._pool = ThreadPoolExecutor(MAX_WAITING, thread_name_prefix="latents")
        self._pending: list[Future[None]] = []

    def room_bytes(self) -> float:
        """Estimates how many bytes all ranks together may still add, within the size limit and the disk space."""
        below_limit = max(0.0, self._allowed_bytes * self._num_writers)
        return min(below_limit, free_bytes(self.cache.folder, self._reserved_bytes))

    def put(self, batch: Batch, encoded: Encoded) -> None:
        """Queues a batch's latents to be written to the cache, and blocks only if too many writes are pending.

        Samples without a key in `batch.cache_names` are skipped. Once the cache is full, the call does nothing.
        """
        if self.is_full or not any(batch.cache_names):
            return
        for row, sample in enumerate(encoded.map_tensors(Tensor.cpu).split()):
            if batch.cache_names[row]:
                window = CachedWindow(
                    encoded=sample,
                    first_frame=batch.rgb[row, 0].cpu(),
                    has_depth=batch.has_depth[row].cpu(),
                    has_flow=batch.has_flow[row].cpu(),
                )
                self._pending.append(self._pool.submit(self._write, batch.cache_names[row], batch.ids[row], window))
        self.finish(len(batch.ids) * MAX_WAITING)

    def finish(self, max_pending: int = 0) -> None:
        """Waits until at most `max_pending` files are still to be written."""
        while len(self._pending) > max_pending:
            self._pending.pop(0).result()

    def _write(self, name: str, clip_id: str, window: CachedWindow) -> None:
        """Writes one sample's latents to the cache. If there is no room or the write fails, it stops all caching."""
        with self._lock:
            # The last window may exceed the limit, but never take the space of the checkpoints.
            bytes_under_way = window.num_bytes * MAX_WAITING * self._num_writers
            if self._allowed_bytes <= 0:
                self._stop("it has reached its limit. To cache more, raise `latent_cache_gb` or set it to null.")
            elif free_bytes(self.cache.folder, self._reserved_bytes) < bytes_under_way:
                self._stop("its disk is nearly full, and checkpoints need room. To cache more, choose a larger disk.")
            if self.is_full:
                return
            self._allowed_bytes -= window.num_bytes

        try:
            self.cache.write(name, clip_id, window)
        except (InputError, StorageError) as error:
            self._stop(f"a write failed: {error}")

    def _stop(self, reason: str) -> None:
        if not self.is_full:
            self.is_full = True
            log.warning(f"Training continues, but nothing more is written to latent_cache, because {reason}")


def free_bytes(folder: AnyPath, reserved_bytes: float) -> float:
    """Returns the space that a cache in this folder can take. A bucket has no limit."""
    if not isinstance(folder, Path):
        return math.inf
    return max(0.0, float(shutil.disk_usage(existing_parent(folder)).free - reserved_bytes))


def existing_parent(folder: Path) -> Path:
    """Returns the folder if it exists, and otherwise the nearest one above it that does."""
    folder = folder.resolve()
    return next(path for path in (folder, *folder.parents) if path.exists())


def describe_bytes(num_bytes: float) -> str:
    if num_bytes >= 10 * 2**30:
        return f"{num_bytes / 2**30:,.0f} GiB"
    return f"{num_bytes / 2**30:.1f} GiB" if num_bytes >= 2**30 else f"{num_bytes / 2**20:,.1f} MiB"


def describe_lack_of_room(folder: AnyPath, needed_bytes: float, room_bytes: float, max_gb: float | None) -> str:
    """Returns a warning, with remedies, that the latent cache is too small for all samples of a run."""
    remedies = []
    if max_gb is not None:
        remedies.append("To remove the cache's size limit, add `--set latent_cache_gb=null`.")
    if isinstance(folder, Path):
        remedies.append(
            "If the disk is too small for the cache and the checkpoints, set `latent_cache` to another place."
        )
    return (
        f"The latent cache {folder} needs {describe_bytes(needed_bytes)} more, but has room for only "
        f"{describe_bytes(room_bytes)}. The windows that do not fit are encoded each time they are sampled, "
        f"which slows training down. {' '.join(remedies)}"
    )


def identity(vae: nn.Module, config: str, pixel_filter: str) -> str:
    """Hashes the settings on which cached latents depend, so that other settings never read stale latents.

    These are the VAE's weights and precision, the version of the training targets, the options for encoding depth and
    flow (`config`), and the pixel filter.
    """
    digest = hashlib.blake2b(f"{targets.VERSION}/{config}/{pixel_filter}".encode(), digest_size=16)
    for name, value in sorted(vae.state_dict().items()):
        digest.update(f"{name}/{value.dtype}/{tuple(value.shape)}".encode())
        unsharded = value.full_tensor() if isinstance(value, DTensor) else value
        digest.update(unsharded.detach().cpu().flatten().view(torch.uint8).numpy().data)
    return digest.hexdigest()
