"""Checkpoints: every rank writes its part while training continues, and any number of ranks can load them.

RUN/checkpoints/{step:08d}/ holds one safetensors file for each rank, with that rank's rows of each tensor, and `state.json`: the
run's `Record`. Beside each file lies its checksum, as `sha256sum -c` reads it; that of `state.json` is written last and makes the
checkpoint whole. A checkpoint with a file named `keep` is deleted only by going back. Nothing is ever unpickled.
"""

import hashlib
import json
import logging
import os
import re
import shutil
from collections import defaultdict
from collections.abc import Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import torch
from safetensors import SafetensorError, safe_open
from safetensors.torch import save_file
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ...shared import files
from ...shared.errors import InputError
from .. import upgrade
from ..step.optimizer import create_state, restore_quantized
from ..step.parallel import World

log = logging.getLogger(__name__)

STATE = "state.json"

Pieces = dict[str, list[tuple[int, Any, str]]]
"""For each tensor: the first row of each of its pieces, the open file that holds the piece, and its name there."""


class AllDamaged(InputError):
    """A run has checkpoints, and none of them is intact."""


class Checkpoints:
    """The checkpoints of one run, in a folder that all ranks share. Every rank must make every call."""

    def __init__(self, folder: Path, world: World, *, keep: int = 3) -> None:
        self.folder = folder
        self.world = world
        self.keep = keep
        self.healthy_step: int | None = None
        """The newest checkpoint up to this step is never deleted."""
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="checkpoint")
        self._pending: tuple[Path, dict[str, Any], Future[None]] | None = None
        self._has_surplus = world.is_first
        if world.is_first:
            folder.mkdir(parents=True, exist_ok=True)
            for partial in folder.glob("*.partial"):
                shutil.rmtree(partial)
        world.wait()

    def abandon_after(self, step: int) -> None:
        """Deletes the checkpoints after this step, the newest first. Damaged ones are renamed."""
        if self.world.is_first:
            for path in reversed([path for path in _list(self.folder) if int(path.name) > step]):
                if not _find_damage(path):
                    _remove(path)
                else:
                    shutil.rmtree(path.with_suffix(".damaged"), ignore_errors=True)
                    path.rename(path.with_suffix(".damaged"))
        self.world.wait()

    def confirm(self, step: int) -> None:
        """Records that the weights after this step were healthy, and prunes a checkpoint that was kept only as the last
        healthy one."""
        self.healthy_step = step
        if self._has_surplus:
            self._prune()

    def keep_healthy(self) -> int:
        """Keeps the newest healthy checkpoint until it is released, and returns its step; 0 if there is none."""
        self.finish()
        step = 0
        if self.world.is_first and (healthy := self._newest_healthy()):
            step = int(healthy.name)
            files.write_whole(keep_file(self.folder, step), b"The run diverged after this checkpoint.\n")
        return self.world.gather(step)[0]

    def release(self, step: int) -> None:
        """Removes the `keep` file of a checkpoint, so that it can be pruned. Only the first rank calls it."""
        keep_file(self.folder, step).unlink(missing_ok=True)

    def save(
        self,
        trained: Mapping[str, nn.Module],
        optimizer: torch.optim.Optimizer | None,
        ema: Mapping[str, Tensor],
        state: Mapping[str, Any],
        *,
        wait: bool = False,
    ) -> None:
        """Copies weights and optimizer to the host, and writes them while training continues.

        `state["step"]` names the checkpoint. `wait` returns only when all is written.
        """
        self.finish()
        partial = self.folder / f"{state['step']:08d}.partial"
        rows = dict[str, int]()
        tensors = dict[str, Tensor]()
        for name, tensor in _named_tensors(trained, optimizer, ema):
            if _is_writer(tensor, self.world):
                rows[name], local = _local_rows(tensor)
                if _is_quantized(local):
                    tensors[f"{name}/scale"] = local.scale.to("cpu", copy=True)  # pyright: ignore
                    local = local.dequantize()
                tensors[name] = local.detach().to("cpu", copy=True).contiguous()
        future = self._writer.submit(_write, partial / f"rank-{self.world.rank:05d}.safetensors", tensors, rows)
        self._pending = (partial, {**state, "ranks": self.world.size}, future)
        if wait:
            self.finish()

    def poll(self) -> None:
        """Commits the pending checkpoint if it is written by now, without waiting."""
        if self._pending is not None and self._pending[2].done():
            self._pending[2].result()
            self._commit()

    def finish(self) -> None:
        """Waits until every rank has written the pending checkpoint. Raises StorageError if one could not."""
        if self._pending is not None:
            self._pending[2].result()
            self.world.wait()
            self._commit()
            if self.world.is_first and self._pending[0].exists():
                raise InputError(
                    f"{self._pending[0]}: lacks files of other ranks; RUN must be a folder that all ranks share"
                )
            self._pending = None
            self.world.wait()

    @staticmethod
    def restore(
        path: Path,
        trained: Mapping[str, nn.Module],
        optimizer: torch.optim.Optimizer | None,
        ema: Mapping[str, Tensor],
    ) -> None:
        """Loads weights, averages and the state of the optimizer, if one is given, in place.

        A network that the checkpoint lacks stays as it is, and a missing average starts from the weights. Raises
        InputError if the checkpoint lacks anything else.
        """
        with ExitStack() as open_files, torch.no_grad():
            pieces: Pieces = defaultdict(list)
            for file_path in sorted(path.glob("rank-*.safetensors")):
                file: Any = open_files.enter_context(safe_open(file_path, "pt"))
                for name, row in json.loads(file.metadata()["rows"]).items():
                    pieces[upgrade.rename_checkpoint_tensor(name)].append((row, file, name))
            if optimizer is not None:
                named = nn.ModuleDict(dict(trained)).named_parameters()
                create_state(optimizer, [value for name, value in named if f"optimizer/{name}/step" in pieces])
            networks = {_network(name) for name in pieces}
            for name, tensor in _named_tensors(trained, optimizer, ema):
                stored = name if name in pieces else re.sub("^ema/", "model/", name)
                if stored in pieces or (_network(name) in networks and not upgrade.may_be_missing(name)):
                    _read_rows(tensor, stored, pieces, path)

    def _commit(self) -> None:
        """On the first rank, once all ranks' files are there: writes the state, names the checkpoint, removes old ones."""
        assert self._pending is not None
        partial, state, _ = self._pending
        if not self.world.is_first or len(list(partial.glob("*.sha256"))) < state["ranks"]:
            return
        files.write_whole(partial / STATE, json.dumps(state, indent=1).encode())
        _seal(partial / STATE)
        path = partial.with_suffix("")
        if path.exists():  # the same step, saved again because the run was asked to stop
            _remove(path)
        partial.rename(path)
        self._prune()
        log.debug("checkpoint step=%d path=%s", state["step"], path)

    def _newest_healthy(self) -> Path | None:
        paths = reversed(committed(self.folder))
        return next((path for path in paths if self.healthy_step is None or int(path.name) <= self.healthy_step), None)

    def _prune(self) -> None:
        old = committed(self.folder)[: -self.keep]
        healthy = self._newest_healthy()
        self._has_surplus = healthy in old
        for path in old:
            if path != healthy and int(path.name) not in kept(self.folder):
                _remove(path)


def find(folder: Path, step: int | None, world: World | None = None) -> Path:
    """The undamaged checkpoint of this step, or the newest one. With a `world`, all ranks share the work, and must call it.

    Raises InputError, listing the available steps, if there is none.
    """
    paths = committed(folder)
    damage = list[str]()
    for path in (path for path in reversed(paths) if step in (None, int(path.name))):
        found = world.gather(_find_damage(path, world.rank, world.size)) if world else [_find_damage(path)]
        if not any(found):
            if damage and (world is None or world.is_first):
                log.warning("event=checkpoint_damaged %s; using %s", "; ".join(damage), path.name)
            return path
        damage.append(next(filter(None, found)))
    if damage and step is None:
        raise AllDamaged(f"{damage[0]}, and no older checkpoint is intact")
    steps = ", ".join(str(int(path.name)) for path in paths) or "none"
    asked = "a complete checkpoint" if step is None else f"a checkpoint of step {step}"
    raise InputError(f"{folder}: expected {asked}, found {f'that {damage[0]}' if damage else f'those of {steps}'}")


def read_state(path: Path) -> dict[str, Any]:
    """The state of a checkpoint. Raises InputError if it is damaged."""
    if not _is_whole(path / STATE):
        raise InputError(f"{path / STATE} is damaged")
    return json.loads((path / STATE).read_text())


def checksum(path: Path) -> str:
    """A hash of all that a checkpoint holds."""
    return hashlib.sha256(b"".join(file.read_bytes() for file in sorted(path.glob("*.sha256")))).hexdigest()


def committed(folder: Path) -> list[Path]:
    """Checkpoints that were written completely, oldest first."""
    return [path for path in _list(folder) if _checksum_file(path / STATE).exists()]


def kept(folder: Path) -> list[int]:
    """The steps of the checkpoints that stay until the user releases them, by deleting their `keep_file`."""
    return [int(path.name) for path in committed(folder) if keep_file(folder, int(path.name)).exists()]


def keep_file(folder: Path, step: int) -> Path:
    return folder / f"{step:08d}" / "keep"


def _list(folder: Path) -> list[Path]:
    return sorted(path for path in folder.glob("*") if re.fullmatch(r"\d{8}", path.name))


def upgrade_all(folder: Path) -> None:
    """Writes the checkpoints of an earlier release anew, each in its own folder, and removes their old files."""
    for path in _list(folder):
        if _checksum_file(path / STATE).exists() or (old := upgrade.read_checkpoint(path)) is None:
            continue
        tensors, state = old
        _write(path / "rank-00000.safetensors", tensors, dict.fromkeys(tensors, 0))
        files.write_whole(path / STATE, json.dumps(state | {"ranks": 1}, indent=1).encode())
        _seal(path / STATE)
        for file in (path / ".metadata", *path.glob("*.distcp")):
            file.unlink()


def _named_tensors(
    trained: Mapping[str, nn.Module], optimizer: torch.optim.Optimizer | None, ema: Mapping[str, Tensor]
) -> Iterator[tuple[str, Tensor]]:
    """Every tensor of a checkpoint under its name there."""
    for name, parameter in nn.ModuleDict(dict(trained)).named_parameters():
        yield f"model/{name}", parameter
        if optimizer is not None:
            for part, value in optimizer.state.get(parameter, {}).items():
                yield f"optimizer/{name}/{part}", value
    for prefix, layer in nn.ModuleDict(dict(trained)).named_modules(prefix="statistics"):
        if getattr(layer, "track_running_stats", False):
            yield from ((name.replace(".", "/", 1), value) for name, value in layer.named_buffers(prefix))
    for name, average in ema.items():
        yield f"ema/{name}", average


def _network(name: str) -> str:
    """The network that a tensor belongs to, such as `dpt` for `model/dpt.embed.weight`."""
    return name.partition("/")[2].partition(".")[0]


def _local_rows(tensor: Tensor) -> tuple[int, Tensor]:
    """The index of this rank's first row in the full tensor, and its rows. A scalar counts as one row."""
    if not isinstance(tensor, DTensor):
        return 0, tensor if tensor.ndim else tensor.view(1)
    first = 0
    for axis, placement in enumerate(tensor.placements):
        if placement.is_shard():  # FSDP cuts the first axis into equal parts, the last of which may be short
            num_rows = -(-len(tensor) // tensor.device_mesh.size(axis))
            first = min(num_rows * tensor.device_mesh.get_local_rank(axis), len(tensor))
    return first, tensor.to_local()


def _is_writer(tensor: Tensor, world: World) -> bool:
    """Whether this rank writes its rows of a tensor: of the ranks with the same rows, the first does."""
    if not isinstance(tensor, DTensor):
        return world.is_first
    mesh = tensor.device_mesh
    return all(
        placement.is_shard() or mesh.get_local_rank(axis) == 0 for axis, placement in enumerate(tensor.placements)
    )


def _read_rows(tensor: Tensor, name: str, pieces: Pieces, path: Path) -> None:
    """Reads this rank's rows of a tensor from the pieces, which another number of ranks may have written."""
    first, local = _local_rows(tensor)
    rows = torch.empty(local.shape) if _is_quantized(local) else local
    missing = len(rows)
    scale = None
    for piece_first, file, stored in pieces.get(name, ()):
        piece = file.get_slice(stored)
        start, stop = max(first, piece_first), min(first + len(rows), piece_first + piece.get_shape()[0])
        if start < stop:
            rows[start - first : stop - first].copy_(piece[start - piece_first : stop - piece_first])
            missing -= stop - start
            same_rows = (piece_first, piece.get_shape()[0]) == (first, len(rows))
            if rows is not local and same_rows and f"{stored}/scale" in file.keys():  # noqa: SIM118
                scale = file.get_tensor(f"{stored}/scale")
    if missing:
        raise InputError(f"{path}: lacks {missing} of {len(rows)} rows of {name}; was it saved with a different model?")
    if scale is not None:
        restore_quantized(local, rows, scale)
    elif rows is not local:
        local.copy_(rows)


def _is_quantized(tensor: Tensor) -> bool:
    """Whether a tensor is an optimizer moment in 8 bits.

    Files hold its dequantized values, which any number of ranks can load, and the scales of its blocks, with which the same
    number of ranks restores it exactly.
    """
    return hasattr(tensor, "codes")


def _write(path: Path, tensors: dict[str, Tensor], rows: dict[str, int]) -> None:
    with files.explain_errors(path, "write"):
        path.parent.mkdir(parents=True, exist_ok=True)
        try:
            save_file(tensors, path, metadata={"rows": json.dumps(rows)})
        except SafetensorError as error:
            raise files.StorageError(f"{path}: cannot write it: {error}") from None
        files.open_to_readers(path.parent)
        _seal(path)


def _seal(path: Path) -> None:
    """Flushes a file to the disk, then writes its checksum beside it."""
    with path.open("rb") as file:
        os.fsync(file.fileno())
        digest = hashlib.file_digest(file, "sha256").hexdigest()
    files.write_whole(_checksum_file(path), f"{digest}  {path.name}\n".encode())


def _checksum_file(path: Path) -> Path:
    return path.with_name(f"{path.name}.sha256")


def _find_damage(path: Path, rank: int = 0, num_ranks: int = 1) -> str:
    """Names the first file that differs from its checksum; empty if none does. Each rank checks its share of the files."""
    if not _is_whole(path / STATE):
        return f"{path / STATE} is damaged"
    ranks = json.loads((path / STATE).read_text())["ranks"]
    share = (path / f"rank-{part:05d}.safetensors" for part in range(rank, ranks, num_ranks))
    return next((f"{file} is damaged" for file in share if not _is_whole(file)), "")


def _is_whole(path: Path) -> bool:
    try:
        with path.open("rb") as file:
            return _checksum_file(path).read_text().startswith(hashlib.file_digest(file, "sha256").hexdigest())
    except (FileNotFoundError, UnicodeDecodeError):
        return False


def _remove(path: Path) -> None:
    _checksum_file(path / STATE).unlink()  # first, so that a half-removed folder never counts as a checkpoint
    shutil.rmtree(path)
