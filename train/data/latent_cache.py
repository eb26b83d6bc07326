"""Latents on disk: a window is encoded once, and from then on neither its pixels nor its flow are read.

FOLDER/{identity}/{name}.clip holds one window: the posteriors of both videos, and the first frame. Some bases encode that again
under fresh noise at every step; for the others its latent is there too. `identity` is a hash of the VAE's weights and precision,
the geometry video's encoding and the pixel filter. `name` is a hash of the `Window` and of the clip's record, which has the
checksum of every member (the overlay too). So a changed clip, verdict, augmentation, VAE or option leads to another file, and
nothing stale can be read. Files are written atomically and have checksums. Processes may share the folder.
"""

import hashlib
import logging
from collections.abc import Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path

import torch
from jaxtyping import Bool, UInt8
from safetensors import SafetensorError
from safetensors.torch import load, save
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ...shared import shards
from ...shared.errors import InputError
from ...shared.files import StorageError
from . import targets
from .sample import Batch, Encoded
from .window import Window

log = logging.getLogger(__name__)

_MEMBER = "latents.safetensors"
MAX_WAITING = 4
"""Batches that may wait to be written before the trainer waits for the disk."""


@dataclass(frozen=True, kw_only=True, eq=False)
class CachedWindow:
    """What the cache holds of one window. The generator stage needs nothing else."""

    encoded: Encoded
    """The window's latents, as a batch of one."""
    first_frame: UInt8[Tensor, "H W 3"]
    has_depth: Bool[Tensor, ""]
    has_flow: Bool[Tensor, ""]


@dataclass(frozen=True, kw_only=True)
class LatentCache:
    """The cached latents of one VAE and its options, which `identity` hashes. It has no state, so every worker can have its own."""

    folder: Path
    identity: str

    def name(self, record: Mapping[str, bytes], window: Window) -> str:
        """The name of a window. `record` is the members that identify its clip, whose row differs between selections."""
        digest = hashlib.blake2b(f"{self.identity}/{window.start}/{window.size}".encode(), digest_size=16)
        for suffix, data in sorted(record.items()):
            digest.update(f"/{suffix}/{len(data)}/".encode())
            digest.update(data)
        digest.update(",".join(sorted(window.unusable_labels)).encode())
        digest.update("".join(f"/{variant}" for variant in window.variants).encode())
        return digest.hexdigest()

    def read(self, name: str) -> CachedWindow | None:
        """The cached window; None if its file is missing or damaged."""
        try:
            tensors = load(shards.read_artifact(self._path(name))[1][_MEMBER])
            first, has_depth, has_flow = (tensors.pop(key) for key in ("first", "has_depth", "has_flow"))
            return CachedWindow(encoded=Encoded(**tensors), first_frame=first, has_depth=has_depth, has_flow=has_flow)
        except (ValueError, KeyError, TypeError, SafetensorError):
            return None

    def write(self, name: str, clip_id: str, window: CachedWindow) -> int:
        """Writes a window, and returns its size in bytes."""
        others = {"first": window.first_frame, "has_depth": window.has_depth, "has_flow": window.has_flow}
        data = save({key: tensor.contiguous() for key, tensor in (window.encoded.tensors() | others).items()})
        shards.write_artifact(self._path(name), clip_id, {_MEMBER: data}, {})
        return len(data)

    def num_bytes(self) -> int:
        """The size on disk of all latents that are cached for this VAE and its options."""
        return sum(path.stat().st_size for path in (self.folder / self.identity).glob("*.clip"))

    def _path(self, name: str) -> Path:
        return self.folder / self.identity / f"{name}.clip"


class LatentWriter:
    """Writes the latents that the trainer encodes, from a thread of its own.

    When the folder has `max_gb`, or the disk is full, it writes no more. It deletes nothing: every epoch has another order, so the
    oldest file is as likely to be needed next as any other.
    """

    def __init__(self, cache: LatentCache, max_gb: float) -> None:
        self.cache = cache
        self._max_bytes = int(max_gb * 2**30)
        self._pool = ThreadPoolExecutor(1, thread_name_prefix="latents")
        self._pending: list[Future[None]] = []
        self._measure_folder()

    @property
    def is_full(self) -> bool:
        return self._folder_bytes + self._written_bytes >= self._max_bytes

    def put(self, batch: Batch, encoded: Encoded) -> None:
        """Writes the latents of the samples that have a name in `batch.cache_names`."""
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
        try:
            self._written_bytes += self.cache.write(name, clip_id, window)
        except (InputError, StorageError) as error:
            log.warning(
                "Training continues, but nothing more is written to latent_cache, because a write failed: %s", error
            )
            self._folder_bytes = self._max_bytes
        if self._written_bytes > self._max_bytes // 64:
            self._measure_folder()  # other processes write there, too

    def _measure_folder(self) -> None:
        self._folder_bytes = self.cache.num_bytes()
        self._written_bytes = 0
        if self._folder_bytes >= self._max_bytes:
            log.warning(
                "The latent cache %s is full (%.1f GB), so further samples are encoded each time. Raise `latent_cache_gb`.",
                self.cache.folder,
                self._folder_bytes / 2**30,
            )


def identity(vae: nn.Module, config: str, pixel_filter: str) -> str:
    """A hash of the VAE (its weights and their precision), the options and version of the geometry video and the pixel filter."""
    digest = hashlib.blake2b(f"{targets.VERSION}/{config}/{pixel_filter}".encode(), digest_size=16)
    for name, value in sorted(vae.state_dict().items()):
        digest.update(f"{name}/{value.dtype}/{tuple(value.shape)}".encode())
        whole = value.full_tensor() if isinstance(value, DTensor) else value
        digest.update(whole.detach().cpu().flatten().view(torch.uint8).numpy().data)
    return digest.hexdigest()
