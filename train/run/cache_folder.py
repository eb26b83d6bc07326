"""Decides where a run's latent cache is, and how much of it the run may fill."""

import math
import posixpath
import shutil
import uuid
from collections.abc import Sequence
from pathlib import Path

from ...shared import files
from ...shared.errors import InputError, StorageError
from ...shared.files import local_copy, paths
from ...shared.files.paths import AnyPath
from ..config import Size, TrainRecipe
from ..data.latent_cache import existing_parent, free_bytes
from ..forecast import memory
from ..forecast.disk_space import disk_bytes
from ..models.world_model import Models
from ..step.parallel import World
from .checkpoint import checkpoints

_MAX_MARGIN_BYTES = 2**30
_MARGIN_SHARE = 0.01
"""The cache leaves this share of a disk for logs and other small files, but no more than `_MAX_MARGIN_BYTES`."""


def locate(latent_cache: str, run_folder: AnyPath) -> AnyPath | None:
    """Resolves the option `latent_cache` to the folder for cached VAE latents, or to None if it is empty.

    A relative path starts at the run folder, even if that is in a bucket.
    """
    if not latent_cache:
        return None
    if files.is_remote(latent_cache) or Path(latent_cache).is_absolute():
        return paths.of(latent_cache)
    if isinstance(run_folder, Path):
        return run_folder / latent_cache

    # A bucket does not resolve `..` by itself.
    folder = run_folder
    for name in posixpath.normpath(latent_cache).split("/"):
        if name == "..":
            folder = folder.parent
        elif name != ".":
            folder = folder / name
    return folder


def check_reachable(latent_cache: str) -> None:
    """Raises StorageError if the latent cache's bucket denies access, before time is spent on loading the model."""
    if files.is_remote(latent_cache):
        files.exists(files.join(latent_cache, "any.clip"))


def find_sharing_ranks(folder: AnyPath, world: World) -> list[int]:
    """Returns the ranks that share `folder` with this rank. Every rank must call it.

    The same path can be on a shared file system, or on each machine's own disk. To find out, each rank writes a marker
    file there and looks for those of the others. A rank that cannot write one is assumed to share the folder.
    """
    if world.size == 1 or files.is_remote(folder):
        return list(range(world.size))

    own_marker = f".rank-{uuid.uuid4().hex}"
    try:
        files.write_whole(folder / own_marker, b"")
    except InputError, StorageError:
        own_marker = None

    markers = world.gather(own_marker)
    ranks = [rank for rank, marker in enumerate(markers) if marker is None or (folder / marker).exists()]
    world.wait()  # no marker may disappear before all ranks have looked
    if own_marker is not None:
        files.remove(folder / own_marker)
    return ranks


def reserved_bytes(
    folder: AnyPath, run_folder: AnyPath, recipe: TrainRecipe, models: Models, previews: Sequence[Size], step: int = 0
) -> float:
    """Returns the bytes that the latent cache in `folder` must leave free on its disk, or 0 in a bucket.

    That is a small margin, plus room for the checkpoints, the model and the previews after `step`, if they are written
    to the same disk. `previews` has the size of each preview video.
    """
    if not isinstance(folder, Path):
        return 0.0
    cache_disk = existing_parent(folder)
    margin = min(_MAX_MARGIN_BYTES, _MARGIN_SHARE * shutil.disk_usage(cache_disk).total)

    checkpoint_folder = local_copy.local_path_of(run_folder) / "checkpoints"
    if existing_parent(checkpoint_folder).stat().st_dev != cache_disk.stat().st_dev:
        return margin

    # A run in a bucket, or one that has all its checkpoints, still needs room to write the next one and the model.
    needed_bytes = memory.checkpoint_bytes(recipe, models) + memory.model_bytes(models)
    if isinstance(run_folder, Path):
        # The checkpoints of an earlier phase can be much smaller than the ones that will replace them.
        saved_bytes = sum(sum(files.sizes(path).values()) for path in checkpoints.list_committed(checkpoint_folder))
        needed_bytes = max(needed_bytes, disk_bytes(recipe, models, previews, step) - saved_bytes)
    return margin + needed_bytes


def room_bytes(
    folder: AnyPath, run_folder: AnyPath, recipe: TrainRecipe, models: Models, previews: Sequence[Size], step: int = 0
) -> float:
    """Returns the size to which the latent cache in `folder` may grow, beside what `reserved_bytes` leaves free."""
    reserved = reserved_bytes(folder, run_folder, recipe, models, previews, step)
    limit_bytes = (recipe.latent_cache_gb or math.inf) * 2**30
    return min(limit_bytes, free_bytes(folder, reserved) + _count_own_bytes(folder, run_folder))


def _count_own_bytes(folder: AnyPath, run_folder: AnyPath) -> int:
    """Returns the size of a local latent cache inside the run folder. Any other may be shared, and counts as 0."""
    if not isinstance(folder, Path) or not isinstance(run_folder, Path):
        return 0
    if not folder.resolve().is_relative_to(run_folder.resolve()):
        return 0
    return sum(path.stat().st_size for path in folder.glob("*/*.clip"))
