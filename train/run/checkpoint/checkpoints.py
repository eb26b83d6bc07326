"""Checkpoints: every rank writes its shard while training continues, and any number of ranks can load them.

run/checkpoints/{step:08d}/ holds one safetensors file for each rank, with that rank's rows of each tensor, and
`state.json`, which is the run's `TrainingHistory`. Each file has a checksum beside it, in the format of `sha256sum -c`.
That of `state.json` is written last, and marks the checkpoint as complete. The format uses no pickle.
Frozen weights are left out, because the base model has them; see `frozen.py`.

A checkpoint is deleted only if newer ones replace it, or if the user goes back. Any other that is in the way is
renamed. A checkpoint with a file named `keep` is deleted only by going back. Other files in its folder are the user's,
and stay there when it is deleted.

On a disk, a checkpoint is written as STEP.partial and then renamed. A bucket cannot rename, so there it is written in
place. Each file stays on the disk of its machine until it is uploaded, and `upload_leftovers` uploads what an outage
has left.
"""

import hashlib
import json
import logging
import re
import shutil
import uuid
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager, nullcontext
from pathlib import Path
from typing import Any

import torch
from torch import Tensor, nn
from torch.distributed.tensor import DTensor

from ....shared import files
from ....shared.errors import InputError, StorageError
from ....shared.files import local_copy
from ....shared.files.paths import AnyPath, BucketPath
from ....shared.output import Output, aside
from ....shared.process import terminal
from ...step.optimizer import create_state, restore_quantized
from ...step.parallel import World
from .. import upgrade
from . import history, tensor_files

log = logging.getLogger(__name__)

STATE = "state.json"
FROZEN_WEIGHTS = "frozen_weights"
"""The entry of a checkpoint's state that names the weights which the checkpoint leaves out."""
_OWN_FILE = re.compile(r"(rank-\d{5}\.safetensors|state\.json)(\.sha256)?|keep")
_START = ".start"
"""This file in a bucket has a random name for the run's last start. Unsent checkpoints of other starts are outdated."""

TensorShards = dict[str, list[tuple[int, Any, str]]]
"""The saved shards of each tensor. A shard is given by its first row, its open file, and its name in that file."""


class AllDamaged(InputError):
    """A run has checkpoints, and none of them is intact."""


class Checkpoints:
    """Saves, prunes and restores the checkpoints of one run, in a bucket or in a folder that all ranks share.

    Every rank must make every call, except `release` and `restore`.
    """

    def __init__(
        self,
        folder: AnyPath,
        world: World,
        *,
        keep: int = 3,
        target: Output | None = None,
        before_commit: Callable[[], None] = lambda: None,
    ) -> None:
        """Prepares the checkpoint folder, and removes checkpoints that a killed process left half written.

        Args:
            keep: The number of recent checkpoints to keep.
            target: The locked run folder, in which checkpoints are registered. Only the first rank has it.
            before_commit: A function that the first rank calls. If it raises an error, the checkpoint does not count.
        """
        self._target = target
        self._before_commit = before_commit
        self._is_committed = False
        self.folder = folder
        self.world = world
        self.keep = keep
        self.healthy_step: int | None = None
        """The newest checkpoint up to this step is never deleted."""
        self._writer = ThreadPoolExecutor(1, thread_name_prefix="checkpoint")
        self._pending: tuple[AnyPath, dict[str, Any], Future[None]] | None = None
        self._has_surplus = world.is_first

        world.on_first(lambda: _prepare_folder(folder, history.list_steps(target, STATE, with_abandoned=True)))
        if isinstance(folder, BucketPath):
            shutil.rmtree(local_copy.local_path_of(folder / "unsent"), ignore_errors=True)
        world.wait()

        self.unsent = _unsent_folder(folder)
        """The folder of this machine in which checkpoints wait for their upload; None for a run on a disk."""
        self.is_cut_off = False
        """Whether this rank has given up on reaching the bucket."""
        self._is_kept = False
        """Whether this rank's part of the pending checkpoint has been written to `unsent`."""
        self._last_step: int | None = None
        self._newest_step = 0
        """The step of the checkpoint that the run last started from or committed."""

    def start_at(self, step: int, *, goes_back: bool = False) -> None:
        """Prepares the checkpoint folder for resuming at `step`, so that old checkpoints do not collide with new ones.

        If the user rolls the run back (`goes_back`), intact later checkpoints are deleted, the newest first. Damaged
        later checkpoints are renamed, as are those of steps that the run has discarded before.
        """
        self._newest_step = step
        self.world.on_first(lambda: self._clear_after(step, goes_back))

    def _clear_after(self, step: int, goes_back: bool) -> None:
        """Deletes or renames the checkpoints that are in the way of a run that resumes at `step`."""
        if goes_back and self._target is not None:
            history.abandon_after(self._target, STATE, step, _list_complete(self.folder))

        abandoned = history.find_abandoned(self.folder.parent, STATE, _list_folders(self.folder))
        for path in reversed(_list_folders(self.folder)):
            is_later = int(path.name) > step
            if is_later and _find_damage(path):
                _set_aside(path, "damaged")
            elif is_later and goes_back:
                _remove(path)
            elif path in abandoned:
                new_path = _set_aside(path, "aside")
                log.warning(
                    f"{path}: this checkpoint belongs to steps that the run has since discarded or repeated. "
                    f"It was moved to {new_path}."
                )

    def confirm(self, step: int) -> None:
        """Records that the run had not diverged at `step`, and prunes an old checkpoint that was kept as a fallback."""
        self.healthy_step = step
        if self._has_surplus and not self.is_cut_off:
            with self._noting_outage():
                self._prune()

    def keep_healthy(self) -> int:
        """Protects the last checkpoint before a divergence from pruning. Returns its step, or 0 if there is none."""
        self.finish()
        step = 0
        if self.world.is_first and (healthy := self._newest_healthy(self._list_reached())):
            step = int(healthy.name)
            files.write_whole(keep_file(self.folder, step), b"The run diverged after this checkpoint.\n")
        return self.world.gather(step)[0]

    def release(self, step: int) -> None:
        """Removes the `keep` file of a checkpoint, so that it can be pruned. Only the first rank calls it."""
        files.remove(keep_file(self.folder, step))

    def save(
        self,
        trained: Mapping[str, nn.Module],
        optimizer: torch.optim.Optimizer | None,
        ema: Mapping[str, Tensor],
        state: Mapping[str, Any],
        *,
        wait: bool = False,
    ) -> None:
        """Saves a checkpoint: copies weights, EMA and optimizer state to the CPU, and writes them in the background.

        `state` is stored as JSON, and its "step" names the checkpoint. The weights in its entry `FROZEN_WEIGHTS` are
        not saved. With `wait`, it blocks until all is written.
        """
        self.finish()
        partial = self.folder / f"{state['step']:08d}"
        if isinstance(partial, Path):
            partial = partial.with_suffix(".partial")
        elif state["step"] == self._last_step:  # writing it again would endanger it
            return

        first_rows = dict[str, int]()
        tensors = dict[str, Tensor]()
        for name, tensor in _named_tensors(trained, optimizer, ema, state.get(FROZEN_WEIGHTS, ())):
            if _is_writer(tensor, self.world):
                first_rows[name], local = _local_rows(tensor)
                if _is_quantized(local):
                    tensors[f"{name}/scale"] = local.scale.to("cpu", copy=True)  # pyright: ignore[reportAttributeAccessIssue]
                    local = local.dequantize()
                tensors[name] = local.detach().to("cpu", copy=True).contiguous()

        state = {**state, "ranks": self.world.size}
        self._pending = (
            partial,
            state,
            self._writer.submit(self._write_rank_file, partial, tensors, first_rows, state),
        )
        self._is_committed = False
        if wait:
            self.finish()

    def poll(self) -> None:
        """Commits the pending checkpoint if it is written by now, without waiting."""
        if self._pending is not None and self._pending[2].done() and not self.is_cut_off:
            with self._noting_outage():
                self._pending[2].result()
                self._commit()

    @contextmanager
    def _noting_outage(self) -> Iterator[None]:
        """Turns an outage of the checkpoints' bucket into a warning, and sets `is_cut_off` so that training stops.

        The error is not raised, because all ranks must stop at the same step to save a local checkpoint. For a run on a
        disk, it is raised.
        """
        try:
            yield
        except StorageError as error:
            if self.unsent is None:
                raise
            log.warning(
                "The bucket cannot be reached, so training saves a local checkpoint at its next step and stops: "
                f"{error}"
            )
            self.is_cut_off = True

    def finish(self) -> None:
        """Waits until every rank has written the checkpoint that is being saved, and then finalizes it.

        Raises StorageError if a rank could not write, and InputError if the first rank cannot see the others' files.
        """
        if self._pending is None:
            return
        partial, state, written = self._pending
        with self.world.transferring(), self.world.together():
            written.result()

        with self.world.together():
            self._commit()
            if self.world.is_first and not self._is_committed:
                advice = "The run folder must be in a bucket, or on a file system that all machines share."
                raise InputError(f"{partial}: this checkpoint lacks files of other ranks. {advice}")

        self._last_step = state["step"]
        self._pending = None

    def finish_or_keep(self) -> bool:
        """Waits for the checkpoint that is being saved in the background, and returns whether that succeeded.

        False means that the upload failed, but every rank still has a local copy. Without such copies, a failure raises
        StorageError.
        """
        try:
            self.finish()
        except StorageError:
            if not all(self.world.gather(self._is_kept)):
                raise
            self._pending = None
            return False
        return True

    def _write_rank_file(
        self, checkpoint: AnyPath, tensors: dict[str, Tensor], rows: dict[str, int], state: dict[str, Any]
    ) -> None:
        """Writes this rank's file of a checkpoint. For a bucket, it writes to the local disk first and then uploads."""
        name = _rank_file_name(self.world.rank)
        self._is_kept = False
        if isinstance(checkpoint, Path):
            _write(checkpoint / name, tensors, rows)
            return

        assert self.unsent is not None
        local = self.unsent / checkpoint.name
        _write(local / name, tensors, rows)
        if self.world.is_first:
            _write_state(local, state)
        self._is_kept = True
        _upload_with_checksum(local / name, checkpoint)

    @staticmethod
    def restore(
        path: AnyPath,
        trained: Mapping[str, nn.Module],
        optimizer: torch.optim.Optimizer | None,
        ema: Mapping[str, Tensor],
    ) -> None:
        """Loads a checkpoint in place into the networks, the EMA weights and, if one is given, the optimizer.

        A network that the checkpoint lacks stays as it is, and missing EMA weights start from the saved weights. A
        missing weight of a saved network raises InputError, unless earlier releases did not have it. The frozen weights
        that the checkpoint leaves out stay as they are too, so first verify them with `frozen.check_base`.
        """
        frozen_weights = read_state(path).get(FROZEN_WEIGHTS, ())
        with _open_shards(path) as shards, torch.no_grad():
            # A new optimizer has no state tensors to load into yet.
            if optimizer is not None:
                parameters = nn.ModuleDict(dict(trained)).named_parameters()
                create_state(optimizer, [value for name, value in parameters if f"optimizer/{name}/step" in shards])

            saved_networks = {_network_name(name) for name in shards}
            for name, tensor in _named_tensors(trained, optimizer, ema, frozen_weights):
                stored_name = name if name in shards else re.sub("^ema/", "model/", name)
                is_network_saved = _network_name(name) in saved_networks
                if stored_name in shards or (is_network_saved and not upgrade.may_be_missing(name)):
                    _read_rows(tensor, stored_name, shards, path)
                elif is_network_saved:
                    upgrade.fill_missing(name, tensor)

    def _commit(self) -> None:
        """Finalizes the pending checkpoint once all ranks have written their files, and prunes old checkpoints.

        Only the first rank does this. It writes state.json and, on a disk, gives the folder its final name.
        """
        assert self._pending is not None
        partial, state, _ = self._pending
        if not self.world.is_first or self._is_committed:
            return
        if len(list(partial.glob("rank-*.sha256"))) < state["ranks"]:
            return

        self._before_commit()
        if self._target is not None:
            history.register(self._target, STATE, _to_json(state), range(self._newest_step + 1, state["step"] + 1))
        _write_state(partial, state)
        if self.unsent is not None:
            shutil.rmtree(self.unsent / partial.name, ignore_errors=True)

        if isinstance(partial, Path):
            path = partial.with_suffix("")
            _remove(path)  # the same step is saved again if the run is asked to stop
            if path.exists():
                _move(partial, path)
            else:
                partial.rename(path)

        self._is_committed = True
        self._newest_step = state["step"]
        self._prune()
        log.debug("Saved the checkpoint of step %d in %s.", state["step"], self.folder)

    def _list_reached(self) -> list[AnyPath]:
        """Lists the checkpoints up to the run's newest one, without later ones that were restored during training."""
        return [path for path in list_committed(self.folder) if int(path.name) <= self._newest_step]

    def _newest_healthy(self, paths: list[AnyPath]) -> AnyPath | None:
        healthy = [path for path in paths if self.healthy_step is None or int(path.name) <= self.healthy_step]
        return healthy[-1] if healthy else None

    def _prune(self) -> None:
        """Deletes all but the newest `keep` checkpoints, sparing the last healthy one and any with a `keep` file."""
        reached = self._list_reached()
        old = reached[: -self.keep]
        healthy = self._newest_healthy(reached)
        self._has_surplus = healthy in old
        for path in old:
            if path != healthy and not keep_file(self.folder, int(path.name)).exists():
                _remove(path)


def find(folder: AnyPath, step: int | None, world: World | None = None) -> AnyPath:
    """Returns the checkpoint of `step`, or without a step the newest intact one, after verifying its checksums.

    With a `world`, the ranks share the verification, and all must call it. Raises InputError if none is found.
    """
    paths = list_committed(folder)
    damage = list[str]()
    for path in reversed(paths):
        if step not in (None, int(path.name)):
            continue
        with world.together() if world else nullcontext():
            own_damage = _find_damage(path, world.rank, world.size) if world else _find_damage(path)
        damage_by_rank = world.gather(own_damage) if world else [own_damage]
        if not any(damage_by_rank):
            if damage and (world is None or world.is_first):
                log.warning("%s, so the older checkpoint %s is used.", "; ".join(damage), path.name)
            return path
        damage.append(next(filter(None, damage_by_rank)))

    if damage and step is None:
        raise AllDamaged(f"{damage[0]}, and no older checkpoint is intact")
    steps = ", ".join(str(int(path.name)) for path in paths) or "none"
    found_instead = damage[0] if damage else f"the saved steps are: {steps}"
    expected_text = "a complete checkpoint" if step is None else f"a checkpoint of step {step}"
    raise InputError(f"{folder}: expected {expected_text}, but {found_instead}.")


def read_state(path: AnyPath) -> dict[str, Any]:
    """Reads a checkpoint's state.json. Raises InputError if it is damaged."""
    if not _matches_checksum(path / STATE):
        raise InputError(f"{path / STATE} is damaged")
    return json.loads((path / STATE).read_text())


def list_different_weights(path: AnyPath, weights: Mapping[str, Tensor]) -> list[str]:
    """Lists the names of those `weights` that a checkpoint holds with other values. It reads one tensor at a time."""
    different = []
    with _open_shards(path) as shards:
        for name, weight in weights.items():
            for stored_name in shards.keys() & {f"model/{name}", f"statistics/{name}"}:
                saved = torch.empty_like(weight)
                _read_rows(saved, stored_name, shards, path)
                if not torch.equal(saved, weight):
                    different.append(name)
    return different


@contextmanager
def _open_shards(path: AnyPath) -> Iterator[TensorShards]:
    """Opens the files of a checkpoint, and yields the shards of its tensors."""
    with ExitStack() as open_files:
        shards: TensorShards = defaultdict(list)
        for rank in range(read_state(path)["ranks"]):  # a mirror may have kept the parts of more ranks
            file: Any = open_files.enter_context(tensor_files.open_file(path / _rank_file_name(rank)))
            for name, row in json.loads(file.metadata()["rows"]).items():
                shards[upgrade.rename_checkpoint_tensor(name)].append((row, file, name))
        yield shards


def checksum(path: AnyPath) -> str:
    """Returns one hash for all files of a checkpoint."""
    return hashlib.sha256(b"".join(file.read_bytes() for file in sorted(path.glob("*.sha256"), key=str))).hexdigest()


def list_committed(folder: AnyPath) -> list[AnyPath]:
    """Lists the checkpoints that were written completely and not abandoned, oldest first."""
    complete = _list_complete(folder)
    abandoned = history.find_abandoned(folder.parent, STATE, complete)
    return [path for path in complete if path not in abandoned]


def list_half_written(folder: Path) -> list[Path]:
    """Lists the checkpoints on a disk that are being written, or whose process was killed. A start deletes them."""
    return list(folder.glob(f"{'[0-9]' * 8}.partial"))


def list_kept_steps(folder: AnyPath) -> list[int]:
    """Lists the steps of the checkpoints that a `keep` file protects from pruning."""
    return [int(path.name) for path in list_committed(folder) if keep_file(folder, int(path.name)).exists()]


def keep_file(folder: AnyPath, step: int) -> AnyPath:
    return folder / f"{step:08d}" / "keep"


def release_command(folder: AnyPath, step: int) -> str:
    """Returns the shell command that deletes a checkpoint's `keep` file."""
    program = {"file": (), "s3": ("aws", "s3"), "gs": ("gcloud", "storage")}[files.split(folder)[0]]
    return terminal.command(*program, "rm", str(keep_file(folder, step)))


def _list_folders(folder: AnyPath) -> list[AnyPath]:
    return sorted(folder.glob("[0-9]" * 8), key=str)


def _list_complete(folder: AnyPath) -> list[AnyPath]:
    return [path for path in _list_folders(folder) if _checksum_file(path / STATE).exists()]


def _list_checkpoint_files(path: AnyPath) -> list[AnyPath]:
    """Lists the files that training wrote into a checkpoint, ending with the one that marks it as complete."""
    checkpoint_files = (file for file in path.glob("*") if _OWN_FILE.fullmatch(file.name))
    return sorted(checkpoint_files, key=lambda file: (file == _checksum_file(path / STATE), file.name))


def _rank_file_name(rank: int) -> str:
    return f"rank-{rank:05d}.safetensors"


def upload_leftovers(folder: AnyPath, world: World) -> None:
    """Uploads the checkpoints that an outage of the bucket has left on the local disks. Every rank must call it."""
    unsent = _unsent_folder(folder)
    if unsent is None:
        return

    # The ranks of a machine share its disk, so the first rank that sees a file uploads it.
    files_by_rank = world.gather({path.relative_to(unsent).with_suffix("") for path in unsent.glob("*/*.sha256")})
    to_upload = sorted(files_by_rank[world.rank].difference(*files_by_rank[: world.rank]))
    with world.together():
        for file in to_upload:
            if file.name != STATE:
                _upload_with_checksum(unsent / file, folder / file.parent.name)

    # state.json comes last, because it marks a checkpoint as complete.
    steps = [file.parent.name for file in to_upload if file.name == STATE]
    with world.together():
        for step in steps:
            if len(list((folder / step).glob("rank-*.sha256"))) < read_state(unsent / step)["ranks"]:
                log.warning(
                    f"{unsent / step}: this checkpoint was never uploaded completely, and these machines lack "
                    "some of its files, so it is not used."
                )
                continue
            local_copy.send(folder.parent, ("metrics.jsonl", "events.jsonl"))
            _upload_with_checksum(unsent / step / STATE, folder / step)


def upgrade_all(folder: AnyPath) -> None:
    """Converts a folder's legacy checkpoints to the current format, in place. One in a bucket raises InputError."""
    for path in _list_folders(folder):
        if _checksum_file(path / STATE).exists():
            continue
        if isinstance(path, BucketPath):
            if (path / ".metadata").exists():
                raise InputError(
                    f"{path}: this checkpoint has the format of an early release, which cannot be converted in a "
                    "bucket. Copy the run folder to a disk, and resume it there once."
                )
            continue

        legacy_checkpoint = upgrade.read_checkpoint(path)
        if legacy_checkpoint is None:
            continue
        tensors, state = legacy_checkpoint
        _write(path / _rank_file_name(0), tensors, dict.fromkeys(tensors, 0))
        _write_state(path, state | {"ranks": 1})
        for file in (path / ".metadata", *path.glob("*.distcp")):
            file.unlink()


def _named_tensors(
    trained: Mapping[str, nn.Module],
    optimizer: torch.optim.Optimizer | None,
    ema: Mapping[str, Tensor],
    frozen_weights: Collection[str],
) -> Iterator[tuple[str, Tensor]]:
    """Yields the parameters, optimizer state, buffers and EMA weights, each with its name in a checkpoint.

    It skips the tensors that `frozen_weights` names.
    """
    for name, parameter in nn.ModuleDict(dict(trained)).named_parameters():
        if name in frozen_weights:
            continue
        yield f"model/{name}", parameter
        if optimizer is not None:
            for state_name, value in optimizer.state.get(parameter, {}).items():
                yield f"optimizer/{name}/{state_name}", value
    for name, buffer in nn.ModuleDict(dict(trained)).named_buffers():
        if name not in frozen_weights:
            yield f"statistics/{name}", buffer
    for name, average in ema.items():
        if name not in frozen_weights:
            yield f"ema/{name}", average


def _network_name(name: str) -> str:
    """Returns the network that a tensor belongs to, such as `dpt` for `model/dpt.embed.weight`."""
    return name.partition("/")[2].partition(".")[0]


def _local_rows(tensor: Tensor) -> tuple[int, Tensor]:
    """Returns the row at which this rank's FSDP shard of a tensor begins, and the shard itself.

    An unsharded tensor is returned whole, and a scalar counts as one row.
    """
    if not isinstance(tensor, DTensor):
        return 0, tensor if tensor.ndim else tensor.view(1)

    first_row = 0
    for axis, placement in enumerate(tensor.placements):
        if placement.is_shard():  # FSDP cuts the first axis into equal parts, the last of which may be short
            num_rows = -(-len(tensor) // tensor.device_mesh.size(axis))
            first_row = min(num_rows * tensor.device_mesh.get_local_rank(axis), len(tensor))
    return first_row, tensor.to_local()


def _is_writer(tensor: Tensor, world: World) -> bool:
    """Decides whether this rank saves its shard of a tensor. Of the ranks that hold replicas, only the first does."""
    if not isinstance(tensor, DTensor):
        return world.is_first
    mesh = tensor.device_mesh
    return all(
        placement.is_shard() or mesh.get_local_rank(axis) == 0 for axis, placement in enumerate(tensor.placements)
    )


def _read_rows(tensor: Tensor, name: str, shards: TensorShards, path: AnyPath) -> None:
    """Loads this rank's shard of a tensor in place, from a checkpoint that any number of ranks may have written.

    Raises InputError if the saved shards do not cover all of its rows.
    """
    first, local = _local_rows(tensor)
    rows = torch.empty(local.shape) if _is_quantized(local) else local

    # Copy the overlapping rows of each saved shard.
    num_missing = len(rows)
    scale = None
    for shard_first, file, stored_name in shards.get(name, ()):
        shard = file.get_slice(stored_name)
        start = max(first, shard_first)
        stop = min(first + len(rows), shard_first + shard.get_shape()[0])
        if start < stop:
            rows[start - first : stop - first].copy_(shard[start - shard_first : stop - shard_first])
            num_missing -= stop - start
            same_rows = (shard_first, shard.get_shape()[0]) == (first, len(rows))
            if rows is not local and same_rows and f"{stored_name}/scale" in file.keys():  # noqa: SIM118
                scale = file.get_tensor(f"{stored_name}/scale")
    if num_missing:
        raise InputError(
            f"{path}: this checkpoint lacks {num_missing} of {len(rows)} rows of the tensor {name}. "
            "Was it saved with a different model?"
        )

    # An 8-bit optimizer moment is restored exactly only if it was saved with the same sharding.
    if scale is not None:
        restore_quantized(local, rows, scale)
    elif rows is not local:
        local.copy_(rows)


def _is_quantized(tensor: Tensor) -> bool:
    """Checks whether a tensor is an optimizer moment in 8 bits.

    Files hold its dequantized values, which any number of ranks can load, and the scales of its blocks, with which the
    same number of ranks restores it exactly.
    """
    return hasattr(tensor, "codes")


def _write(path: Path, tensors: dict[str, Tensor], rows: dict[str, int]) -> None:
    tensor_files.write(path, tensors, {"rows": json.dumps(rows)})
    _seal(path)


def _write_state(path: AnyPath, state: dict[str, Any]) -> None:
    files.write_whole(path / STATE, _to_json(state))
    _seal(path / STATE)


def _to_json(state: dict[str, Any]) -> bytes:
    return json.dumps(state, indent=1).encode()


def _upload_with_checksum(local: Path, to: AnyPath) -> None:
    """Moves a file and its checksum into a checkpoint in a bucket."""
    files.upload(local, to / local.name)
    files.write_whole(_checksum_file(to / local.name), _checksum_file(local).read_bytes())
    files.remove(_checksum_file(local))
    files.remove(local)


def _unsent_folder(folder: AnyPath) -> Path | None:
    """Returns the local folder in which checkpoints wait for their upload to a bucket, if the run has one."""
    if isinstance(folder, Path) or not (folder / _START).exists():
        return None
    return local_copy.local_path_of(folder / "unsent" / (folder / _START).read_text())


def _seal(path: AnyPath) -> None:
    """Flushes a file to the disk, then writes its checksum beside it."""
    files.sync(path)
    files.write_whole(_checksum_file(path), _checksum_line(path))


def _checksum_line(path: AnyPath) -> bytes:
    return f"{files.hash_content(path)}  {path.name}\n".encode()


def _checksum_file(path: AnyPath) -> AnyPath:
    return path.parent / f"{path.name}.sha256"


def _find_damage(path: AnyPath, rank: int = 0, num_ranks: int = 1) -> str:
    """Names the first file of a checkpoint that fails its checksum, or returns "". Each rank checks its share."""
    if not _matches_checksum(path / STATE):
        return f"{path / STATE} is damaged"
    ranks = json.loads((path / STATE).read_text())["ranks"]
    rank_files = (path / _rank_file_name(file_rank) for file_rank in range(rank, ranks, num_ranks))
    return next((f"{file} is damaged" for file in rank_files if not _matches_checksum(file)), "")


def _matches_checksum(path: AnyPath) -> bool:
    try:
        return files.read_bytes(_checksum_file(path)).startswith(_checksum_line(path).split()[0])
    except files.NotFound:
        return False


def _remove(path: AnyPath) -> None:
    """Deletes a checkpoint, but leaves any files that the user has put into its folder."""
    # In this order, a half-removed folder never counts as a checkpoint.
    for file in reversed(_list_checkpoint_files(path)):
        files.remove(file)
    files.sweep(path)
    files.remove_folder_if_empty(path)


def _move(path: AnyPath, to: AnyPath) -> None:
    """Moves a checkpoint to a folder that may hold files of the user's."""
    for file in _list_checkpoint_files(path):
        files.move(file, to / file.name)
    _remove(path)


def _prepare_folder(folder: AnyPath, registered_steps: set[int]) -> None:
    """Creates the checkpoint folder, and deletes the checkpoints that a killed process left half written.

    `registered_steps` are the steps that the run has logged as saved. In a cloud bucket, their checkpoints are kept
    even if incomplete, because they may once have been whole.
    """
    if isinstance(folder, Path):
        folder.mkdir(parents=True, exist_ok=True)
        for path in list_half_written(folder):
            files.remove_folder(path)
    else:
        # A new random ID for each start of the run ensures that outdated local checkpoints are never uploaded.
        files.write_whole(folder / _START, uuid.uuid4().hex.encode())
        for path in set(_list_folders(folder)) - set(_list_complete(folder)):
            if int(path.name) not in registered_steps:
                _remove(path)


def _set_aside(path: AnyPath, suffix: str) -> AnyPath:
    """Moves a checkpoint to STEP.SUFFIX, or to the next free name, which it returns."""
    new_path = aside.free_name(path, suffix)
    _move(path, new_path)
    return new_path
