"""Tests saving, restoring and pruning checkpoints, also after crashes and damage."""

import json
import pickle
import signal
from unittest.mock import patch

import pytest
import torch
from torch import nn

from tests.support.processes import forked
from worldreel.shared.errors import InputError
from worldreel.shared.files import StorageError
from worldreel.train.experiments.recipes import TINY
from worldreel.train.run.checkpoint.checkpoints import Checkpoints, find, list_committed, read_state, upgrade_all
from worldreel.train.step import parallel


@pytest.fixture
def world():
    with parallel.join() as world:
        yield world


def build_model(seed=0):
    torch.manual_seed(seed)
    net = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 2))
    return {"net": net}, torch.optim.AdamW(net.parameters(), lr=0.1)


def step(networks, optimizer):
    networks["net"](torch.ones(3, 4)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def weights(networks):
    return {name: value.clone() for name, value in nn.ModuleDict(networks).state_dict().items()}


def assert_equal(left, right):
    assert left.keys() == right.keys()
    assert all(torch.equal(left[name], right[name]) for name in left)


@pytest.fixture
def saved(world, tmp_path):
    """Saves checkpoints after steps 1 and 2. Returns their `Checkpoints` object, and the weights of both steps."""
    networks, optimizer = build_model()
    checkpoints = Checkpoints(tmp_path, world)
    saved_weights = []
    for number in (1, 2):
        step(networks, optimizer)
        checkpoints.save(networks, optimizer, {}, {"step": number}, wait=True)
        saved_weights.append(weights(networks))
    return checkpoints, saved_weights


def test_restored_checkpoint_continues_training_bit_for_bit(world, tmp_path):
    networks, optimizer = build_model()
    ema = {"net.0.weight": torch.full((8, 4), 3.0)}
    checkpoints = Checkpoints(tmp_path, world)
    step(networks, optimizer)
    checkpoints.save(networks, optimizer, ema, {"step": 1, "norms": [0.5]}, wait=True)
    step(networks, optimizer)

    restored, new_optimizer = build_model(seed=7)
    restored_ema = {"net.0.weight": torch.zeros(8, 4)}
    path = find(tmp_path, None, world)
    assert (path.name, read_state(path)) == ("00000001", {"step": 1, "norms": [0.5], "ranks": 1})
    checkpoints.restore(path, restored, new_optimizer, restored_ema)
    step(restored, new_optimizer)

    assert_equal(weights(restored), weights(networks))
    assert_equal(restored_ema, ema)


def test_background_save_is_unaffected_by_later_training_steps(world, tmp_path):
    networks, optimizer = build_model()
    step(networks, optimizer)
    before = weights(networks)
    checkpoints = Checkpoints(tmp_path, world)

    checkpoints.save(networks, optimizer, {}, {"step": 1})
    for _ in range(3):
        step(networks, optimizer)
    checkpoints.finish()

    restored, new_optimizer = build_model(seed=7)
    checkpoints.restore(list_committed(tmp_path)[0], restored, new_optimizer, {})
    assert_equal(weights(restored), before)
    assert new_optimizer.state_dict()["state"][0]["step"] == 1


def test_only_the_newest_checkpoints_are_kept(world, tmp_path):
    networks, optimizer = build_model()
    step(networks, optimizer)
    checkpoints = Checkpoints(tmp_path, world, keep=2)

    for number in (1, 2, 3, 3, 10):
        checkpoints.save(networks, optimizer, {}, {"step": number})
        checkpoints.poll()
    checkpoints.finish()

    assert sorted(path.name for path in tmp_path.iterdir()) == ["00000003", "00000010"]


def test_pruning_keeps_the_last_healthy_checkpoint_until_a_newer_one_is_confirmed(world, tmp_path):
    """A checkpoint is healthy once `confirm` has reported that training had not diverged at its step."""
    networks, optimizer = build_model()
    checkpoints = Checkpoints(tmp_path, world, keep=1)

    checkpoints.confirm(2)
    for number in (1, 2, 3, 4):
        checkpoints.save(networks, optimizer, {}, {"step": number}, wait=True)
    assert [int(path.name) for path in list_committed(tmp_path)] == [2, 4]

    checkpoints.confirm(4)
    assert [int(path.name) for path in list_committed(tmp_path)] == [4]


def die_while_saving(folder):
    """Saves a checkpoint, and kills this process between writing the weights and writing their checksum."""
    net = nn.Linear(64, 64)
    optimizer = torch.optim.AdamW(net.parameters())
    dying = patch("worldreel.train.run.checkpoint.checkpoints._seal", lambda _: signal.raise_signal(signal.SIGKILL))
    with dying, parallel.join() as world:
        Checkpoints(folder, world).save({"net": net}, optimizer, {}, {"step": 3}, wait=True)


@pytest.mark.slow
def test_kill_during_a_save_leaves_the_previous_checkpoint_usable(world, saved, tmp_path):
    forked.run(die_while_saving, tmp_path, code=-signal.SIGKILL)
    assert any((tmp_path / "00000003.partial").iterdir())
    Checkpoints(tmp_path, world)
    assert find(tmp_path, None).name == "00000002"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["00000001", "00000002"]


def flip_one_bit(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize(
    "harm",
    [
        lambda path: flip_one_bit(path / "rank-00000.safetensors"),
        lambda path: flip_one_bit(path / "state.json"),
        lambda path: (path / "state.json").write_text('{"step": 2, "ra'),
        lambda path: (path / "rank-00000.safetensors").unlink(),
    ],
)
def test_damaged_checkpoint_is_renamed_and_the_previous_one_is_restored(saved, tmp_path, caplog, harm):
    checkpoints, saved_weights = saved
    harm(tmp_path / "00000002")

    path = find(tmp_path, None, checkpoints.world)
    assert read_state(path)["step"] == 1
    checkpoints.start_at(1)
    assert "00000002" in caplog.text

    restored, new_optimizer = build_model(seed=7)
    checkpoints.restore(path, restored, new_optimizer, {})
    assert_equal(weights(restored), saved_weights[0])
    assert sorted(path.name for path in tmp_path.iterdir()) == ["00000001", "00000002.damaged"]


def test_resuming_fails_if_all_checkpoints_are_damaged(saved, tmp_path):
    for name in ("00000001", "00000002"):
        flip_one_bit(tmp_path / name / "state.json")
    with pytest.raises(InputError, match=r"00000002/state.json is damaged, and no older checkpoint is intact"):
        find(tmp_path, None)
    assert len(list_committed(tmp_path)) == 2


def test_legacy_checkpoint_with_a_malicious_pickle_is_rejected_without_running_it(tmp_path):
    class Harmful:
        def __reduce__(self):
            return (tmp_path / "ran").touch, ()

    (tmp_path / "00000001").mkdir()
    (tmp_path / "00000001" / "state.json").write_text(json.dumps({"recipe": TINY.model_dump(mode="json")}))
    (tmp_path / "00000001" / ".metadata").write_bytes(pickle.dumps(Harmful()))

    with pytest.raises(InputError, match=r"00000001/.metadata.*does not belong there"):
        upgrade_all(tmp_path)
    assert not (tmp_path / "ran").exists()


def test_failed_checkpoint_write_raises_a_storage_error(world, tmp_path):
    networks, optimizer = build_model()
    checkpoints = Checkpoints(tmp_path, world)
    (tmp_path / "00000001.partial").write_text("a file where the folder should be")
    with pytest.raises(StorageError, match=r"00000001.partial.*cannot write it"):
        checkpoints.save(networks, optimizer, {}, {"step": 1}, wait=True)
    assert list_committed(tmp_path) == []
