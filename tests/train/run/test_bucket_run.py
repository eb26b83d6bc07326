"""A run folder in a bucket behaves as one on a disk, and needs nothing of the machine that began it."""

import json
import os
import shutil
import signal
import threading
import uuid
from contextlib import ExitStack
from multiprocessing.connection import wait
from pathlib import Path
from unittest.mock import patch

import pytest
import torch.distributed as dist

from tests.support.command import refusal, worldreel
from tests.support.processes import forked
from tests.support.servers import bucket_server
from tests.support.training import ranks
from tests.support.training.runs import losses, saved_steps, train
from worldreel.shared import files
from worldreel.shared.errors import InputError, StorageError
from worldreel.shared.files import buckets, lock, paths
from worldreel.train import loop
from worldreel.train.config import Saving
from worldreel.train.config.model import SHIPPED

pytestmark = pytest.mark.slow

WEIGHTS = "transformer/diffusion_pytorch_model.safetensors"


def recipe(steps, **changes):
    return ranks.quick(("generator", steps), checkpoints=Saving(every=1, keep=1), **changes)


def weights(run):
    return (run / "model" / WEIGHTS).read_bytes()


def lose_the_disk():
    shutil.rmtree(Path(os.environ["XDG_CACHE_HOME"], "worldreel"), ignore_errors=True)


@pytest.fixture
def run(bucket, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    yield paths.of(f"{bucket}/run")
    assert not (tmp_path / "s3:").exists()


@pytest.fixture(scope="module")
def calm(small, tmp_path_factory):
    folder = tmp_path_factory.mktemp("calm")
    train(recipe(2), small, folder)
    return folder


def test_a_run_is_lengthened_from_an_empty_disk(small, run, calm):
    train(recipe(1, preflight=True), small, run)
    files.write_whole(run / "model/transformer/notes.txt", b"mine")
    files.write_whole(run / "model/pipeline.py", b"edited")
    files.write_whole(run / "checkpoints/00000001/.notes", b"mine")
    lose_the_disk()
    assert train(recipe(2), small, run).message.endswith(f"The model is in {run}/model.")
    assert weights(run) == weights(calm)
    assert losses(run) == losses(calm)
    assert saved_steps(run) == [2]
    assert (run / "model/transformer/notes.txt").read_bytes() == b"mine"
    assert [files.read_bytes(uri) for uri in files.list_files(run / "from-model-1")] == [b"edited"]
    assert (run / "checkpoints/00000001/.notes").read_bytes() == b"mine"


def test_status_generate_and_publish_read_it(small, run, bucket):
    train(recipe(1, logging=ranks.BASE.logging.changed(sample_every=1)), small, run)
    lose_the_disk()
    status = json.loads(worldreel("status", run, "--json"))
    assert status["complete"]
    assert status["samples"] == [f"{run}/samples/00000001.mp4"]
    worldreel("publish", run, f"{bucket}/published", "--step=1")
    assert files.read_bytes(f"{bucket}/published/{WEIGHTS}") == weights(run)
    for name, model in {"first": run, "second": f"{bucket}/published"}.items():
        worldreel("generate", model, name, "--image", SHIPPED / "room.png", "--steps=1", "--guidance=1")
    first, second = Path().glob("*/videos/*.mp4")
    assert first.read_bytes() == second.read_bytes()


def test_a_base_in_a_bucket_may_disappear_after_the_first_start(small, run, calm, bucket, tmp_path):
    for uri in files.list_files(calm / "model"):
        files.upload(uri, uri.replace(str(calm), bucket))
    model = ranks.BASE.model.changed(base=f"{bucket}/model")
    train(recipe(1, model=model), small, run)
    files.remove_folder(model.base)
    lose_the_disk()
    train(recipe(2, model=model), small, run)
    train(recipe(2, model=model.changed(base=str(calm / "model"))), small, tmp_path / "local")
    assert weights(run) == weights(tmp_path / "local")


def test_steps_go_on_during_an_upload(small, run, before_step, monkeypatch):
    stepped = threading.Event()
    upload = files.upload

    def wait_for_a_step(path, to):
        assert "/checkpoints/" not in str(to) or stepped.wait(300)
        upload(path, to)

    monkeypatch.setattr(files, "upload", wait_for_a_step)
    before_step[1] = lambda *_: stepped.set()
    assert train(recipe(2), small, run).finished


def test_a_failed_upload_leaves_the_checkpoint_before(small, run, monkeypatch):
    upload = files.upload

    def fail(path, to):
        if "/00000002/" in str(to) or "/00000003/" in str(to):
            raise StorageError("the bucket is full")
        upload(path, to)

    monkeypatch.setattr(files, "upload", fail)
    with pytest.raises(StorageError, match="is full"):
        train(recipe(3), small, run)
    assert saved_steps(run) == [1]


@pytest.fixture
def server(monkeypatch, tmp_path):
    monkeypatch.setattr(buckets, "FIRST_WAIT_SECONDS", 0.01)
    with bucket_server.serve() as server:
        for name, value in (server.environment | {"XDG_CACHE_HOME": str(tmp_path)}).items():
            monkeypatch.setenv(name, value)
        yield server


def test_a_passing_denial_is_waited_for(small, server, calm, before_step):
    run = paths.of(f"{server.create(uuid.uuid4().hex)}/run")
    denials = iter(["denied"] * 8)
    before_step[1] = lambda *_: setattr(server, "trouble", lambda: next(denials, ""))
    train(recipe(2), small, run)
    assert not list(denials)
    assert weights(run) == weights(calm)


@pytest.fixture
def cut_off(small, server, before_step, monkeypatch, capsys):
    """A run of two steps whose key was denied from its first step on. The key works again."""
    run = paths.of(f"{server.create(uuid.uuid4().hex)}/run")
    before_step[0] = lambda *_: setattr(server, "trouble", lambda: "denied")
    with monkeypatch.context() as impatient:
        impatient.setattr(buckets, "patience_seconds", 0.0)
        with pytest.raises(StorageError, match="no permission"):
            train(recipe(2), small, run)
    assert "step 2 is saved in" in capsys.readouterr().err
    server.trouble = lambda: ""
    files.remove(next((run / ".worldreel/training").glob("lock.*")))  # its process, this one, is still alive
    return run


def test_a_lasting_denial_loses_no_step(small, calm, cut_off, before_step, tmp_path):
    before_step[1] = lambda *_: pytest.fail("a step is repeated")
    train(recipe(2), small, cut_off)
    assert weights(cut_off) == weights(calm)
    assert losses(cut_off) == losses(calm)
    assert not list(tmp_path.rglob("rank-*"))


def test_a_signal_ends_the_wait_for_a_bucket_and_loses_no_step(small, server, before_step, monkeypatch, capsys):
    """The test would outlast its time limit if the wait went on."""
    run = paths.of(f"{server.create(uuid.uuid4().hex)}/run")
    monkeypatch.setattr(buckets, "patience_seconds", 1e6)
    monkeypatch.setattr(buckets, "BRIEF_SECONDS", 0.0)

    def deny_and_signal(_, stop):
        server.trouble = lambda: stop.set() or "denied"

    before_step[0] = deny_and_signal
    with pytest.raises(StorageError, match="no permission"):
        train(recipe(3), small, run)
    assert " is saved in " in capsys.readouterr().err


def test_unsent_steps_never_enter_a_run_that_another_machine_has_continued(small, cut_off, tmp_path):
    with patch.dict(os.environ, XDG_CACHE_HOME=str(tmp_path / "other")):
        train(recipe(1, seed=4), small, cut_off)
    assert train(recipe(2, seed=4), small, cut_off).finished


def test_going_back_deletes_the_model_and_sets_a_damaged_checkpoint_aside(small, run, before_step):
    train(recipe(2), small, run)
    files.write_whole(run / "checkpoints/00000002/rank-00000.safetensors", b"damaged")
    before_step[0] = lambda _, stop: stop.set()
    loop.train(recipe(2), str(small), str(run), back_to=0)
    assert files.list_folder(run / "checkpoints") == ["00000001/", "00000002.damaged/"]
    assert not (run / "model" / WEIGHTS).exists()


def test_a_restored_model_and_a_checkpoint_without_its_checksum_are_set_aside(small, run, before_step):
    train(recipe(2), small, run)
    model = {uri: files.read_bytes(uri) for uri in files.list_files(run / "model")}
    before_step[0] = lambda _, stop: stop.set()
    loop.train(recipe(2), str(small), str(run), back_to=0)
    for uri, content in model.items():
        files.write_whole(uri, content)
    files.remove(run / "checkpoints/00000001/state.json.sha256")
    train(recipe(2), small, run)
    assert [files.read_bytes(uri) for uri in files.list_files(run / "model.aside")] == list(model.values())
    assert (run / "checkpoints/00000001.damaged/rank-00000.safetensors").exists()


def test_a_trainer_that_has_lost_the_lock_commits_nothing(small, run, before_step, monkeypatch):
    monkeypatch.setattr(lock, "LATE_SECONDS", 0.0)
    monkeypatch.setattr(lock, "HEARTBEAT_SECONDS", 1e6)
    before_step[0] = lambda *_: files.remove(next((run / ".worldreel/training").glob("lock.*")))
    with pytest.raises(InputError, match="another command has taken over"):
        train(recipe(2), small, run)
    assert saved_steps(run) == []


def test_a_run_that_an_earlier_release_left_on_the_disk_is_not_started_again(small, bucket, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    files.write_whole(Path(bucket, "run", "recipe.yaml"), b"")
    assert "copy that folder to the bucket" in refusal("train", small, f"{bucket}/run")


def train_as_rank(rank, disk, root, run, function, name):
    """Trains on an empty disk of its own, and dies when this function of `files` gets an address that has `name` in it."""
    os.environ["XDG_CACHE_HOME"] = str(disk / str(rank))
    dist.init_process_group("gloo", init_method=(disk / "ranks").as_uri(), rank=rank, world_size=2)
    plain = getattr(files, function)

    def call(*arguments):
        addresses = [str(each) for each in arguments if str(each).startswith("s3://")]
        if any(name in address for address in addresses):
            if function == "upload":  # a first part arrives
                filesystem, path = files.resolve(addresses[0])
                stream = filesystem.open_output_stream(path)
                stream.write(bytes(11 << 20))
                stream.flush()
            signal.raise_signal(signal.SIGKILL)
        return plain(*arguments)

    with (
        patch.object(files, function, call),
        patch.object(files.writing, function, call),
        patch("worldreel.train.run.monitoring.log.Log.draw"),
    ):
        train(recipe(4, batch=2), root, run)
    os._exit(0)  # as the command does, without waiting for the threads of libraries


def two_ranks(disk, root, run, function="move", name="nothing"):
    """Returns the exit codes. If a rank is killed, the other's machine is taken away too."""
    disk.mkdir()
    with ExitStack() as stack:
        started = [
            stack.enter_context(forked.started(train_as_rank, rank, disk, root, run, function, name)) for rank in (0, 1)
        ]
        wait([process.sentinel for process in started])
        codes = {process.exitcode for process in started}
        if -signal.SIGKILL in codes:
            return {-signal.SIGKILL}
        for process in started:
            process.join()
        return {process.exitcode for process in started}


def test_two_ranks_that_are_killed_end_with_the_weights_of_an_uninterrupted_run(small, run, tmp_path):
    kills = (
        ("upload", "00000002/rank-00001.safetensors", [1]),
        ("write_whole", "00000003/state.json.sha256", [2]),
        ("remove", "checkpoints/00000003", [2]),  # while it clears the unfinished checkpoint
        ("upload", "model/transformer/diffusion", [4]),
        ("move", "model/training.json", [4]),
    )
    for number, (function, name, steps) in enumerate(kills):
        assert -signal.SIGKILL in two_ranks(tmp_path / str(number), small, run, function, name)
        assert saved_steps(run) == steps
        assert not json.loads(worldreel("status", run, "--json"))["complete"]
    assert two_ranks(tmp_path / "last", small, run) == {0}
    assert two_ranks(tmp_path / "other", small, tmp_path / "calm") == {0}
    assert weights(run) == weights(tmp_path / "calm")
    assert losses(run) == losses(tmp_path / "calm")
    assert [name for name in files.list_folder(run / "checkpoints") if ".damaged" not in name] == ["00000004/"]
