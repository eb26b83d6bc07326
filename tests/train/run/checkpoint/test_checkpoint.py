"""Checkpoints under everything that can happen to them."""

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
from worldreel.train.run.checkpoint.checkpoints import Checkpoints, committed, find, read_state, upgrade_all
from worldreel.train.step import parallel


@pytest.fixture
def world():
    with parallel.join() as world:
        yield world


def model(seed=0):
    torch.manual_seed(seed)
    net = nn.Sequential(nn.Linear(4, 8), nn.Linear(8, 2))
    return {"net": net}, torch.optim.AdamW(net.parameters(), lr=0.1)


def step(learned, optimizer):
    learned["net"](torch.ones(3, 4)).square().sum().backward()
    optimizer.step()
    optimizer.zero_grad()


def weights(learned):
    return {name: value.clone() for name, value in nn.ModuleDict(learned).state_dict().items()}


def assert_equal(left, right):
    assert left.keys() == right.keys()
    assert all(torch.equal(left[name], right[name]) for name in left)


@pytest.fixture
def saved(world, tmp_path):
    """Checkpoints after steps 1 and 2, and the weights of each."""
    learned, optimizer = model()
    checkpoints = Checkpoints(tmp_path, world)
    kept = []
    for number in (1, 2):
        step(learned, optimizer)
        checkpoints.save(learned, optimizer, {}, {"step": number}, wait=True)
        kept.append(weights(learned))
    return checkpoints, kept


def test_what_is_restored_resumes_bit_for_bit(world, tmp_path):
    learned, optimizer = model()
    average = {"net.0.weight": torch.full((8, 4), 3.0)}
    checkpoints = Checkpoints(tmp_path, world)
    step(learned, optimizer)
    checkpoints.save(learned, optimizer, average, {"step": 1, "norms": [0.5]}, wait=True)
    step(learned, optimizer)
    other, fresh = model(seed=7)
    averages = {"net.0.weight": torch.zeros(8, 4)}
    path = find(tmp_path, None, world)
    assert (path.name, read_state(path)) == ("00000001", {"step": 1, "norms": [0.5], "ranks": 1})
    checkpoints.restore(path, other, fresh, averages)
    step(other, fresh)
    assert_equal(weights(other), weights(learned))
    assert_equal(averages, average)


def test_training_continues_while_a_checkpoint_is_written(world, tmp_path):
    """What is saved is the moment of the call, though the weights change at once."""
    learned, optimizer = model()
    step(learned, optimizer)
    before = weights(learned)
    checkpoints = Checkpoints(tmp_path, world)
    checkpoints.save(learned, optimizer, {}, {"step": 1})
    for _ in range(3):
        step(learned, optimizer)
    checkpoints.finish()
    other, fresh = model(seed=7)
    checkpoints.restore(committed(tmp_path)[0], other, fresh, {})
    assert_equal(weights(other), before)
    assert fresh.state_dict()["state"][0]["step"] == 1


def test_only_the_newest_are_kept(world, tmp_path):
    learned, optimizer = model()
    step(learned, optimizer)
    checkpoints = Checkpoints(tmp_path, world, keep=2)
    for number in (1, 2, 3, 3, 10):
        checkpoints.save(learned, optimizer, {}, {"step": number})
        checkpoints.poll()
    checkpoints.finish()
    assert sorted(path.name for path in tmp_path.iterdir()) == ["00000003", "00000010"]


def test_the_last_healthy_one_stays_until_a_newer_one_is_healthy(world, tmp_path):
    learned, optimizer = model()
    checkpoints = Checkpoints(tmp_path, world, keep=1)
    checkpoints.confirm(2)
    for number in (1, 2, 3, 4):
        checkpoints.save(learned, optimizer, {}, {"step": number}, wait=True)
    assert [int(path.name) for path in committed(tmp_path)] == [2, 4]
    checkpoints.confirm(4)
    assert [int(path.name) for path in committed(tmp_path)] == [4]


def die_while_saving(folder):
    """This process dies by SIGKILL when its file is written, and not yet sealed."""
    net = nn.Linear(64, 64)
    optimizer = torch.optim.AdamW(net.parameters())
    dying = patch("worldreel.train.run.checkpoint.checkpoints._seal", lambda _: signal.raise_signal(signal.SIGKILL))
    with dying, parallel.join() as world:
        Checkpoints(folder, world).save({"net": net}, optimizer, {}, {"step": 3}, wait=True)


@pytest.mark.slow
def test_a_process_killed_while_saving_leaves_the_checkpoint_before(world, saved, tmp_path):
    forked.run(die_while_saving, tmp_path, code=-signal.SIGKILL)
    assert any((tmp_path / "00000003.partial").iterdir())
    Checkpoints(tmp_path, world)
    assert find(tmp_path, None).name == "00000002"
    assert sorted(path.name for path in tmp_path.iterdir()) == ["00000001", "00000002"]


def flipped(path):
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


@pytest.mark.parametrize(
    "harm",
    [
        lambda path: flipped(path / "rank-00000.safetensors"),
        lambda path: flipped(path / "state.json"),
        lambda path: (path / "state.json").write_text('{"step": 2, "ra'),
        lambda path: (path / "rank-00000.safetensors").unlink(),
    ],
)
def test_a_damaged_checkpoint_is_set_aside_for_the_one_before(saved, tmp_path, caplog, harm):
    checkpoints, kept = saved
    harm(tmp_path / "00000002")
    path = find(tmp_path, None, checkpoints.world)
    assert read_state(path)["step"] == 1
    checkpoints.start_at(1)
    assert "00000002" in caplog.text
    other, fresh = model(seed=7)
    checkpoints.restore(path, other, fresh, {})
    assert_equal(weights(other), kept[0])
    assert sorted(path.name for path in tmp_path.iterdir()) == ["00000001", "00000002.damaged"]


def test_a_run_does_not_begin_anew_by_itself(saved, tmp_path):
    for name in ("00000001", "00000002"):
        flipped(tmp_path / name / "state.json")
    with pytest.raises(InputError, match=r"00000002/state.json is damaged, and no older checkpoint is intact"):
        find(tmp_path, None)
    assert len(committed(tmp_path)) == 2


def test_an_old_checkpoint_that_would_run_code_is_refused(tmp_path):
    class Harmful:
        def __reduce__(self):
            return (tmp_path / "ran").touch, ()

    (tmp_path / "00000001").mkdir()
    (tmp_path / "00000001" / "state.json").write_text(json.dumps({"recipe": TINY.model_dump(mode="json")}))
    (tmp_path / "00000001" / ".metadata").write_bytes(pickle.dumps(Harmful()))
    with pytest.raises(InputError, match=r"00000001/.metadata.*does not belong there"):
        upgrade_all(tmp_path)
    assert not (tmp_path / "ran").exists()


def test_a_failed_write_is_not_silent(world, tmp_path):
    learned, optimizer = model()
    checkpoints = Checkpoints(tmp_path, world)
    (tmp_path / "00000001.partial").write_text("a file where the folder should be")
    with pytest.raises(StorageError, match=r"00000001.partial.*cannot write it"):
        checkpoints.save(learned, optimizer, {}, {"step": 1}, wait=True)
    assert committed(tmp_path) == []
