"""`worldreel remove` rewrites several shards at once, and keeps the finished ones if it is interrupted."""

import os
import shutil
import threading
from pathlib import Path
from unittest.mock import patch

import pytest

from tests.support import living
from tests.support.workers.threads import run_annotate
from worldreel.pipelines.maintain.edit import DatasetEdit
from worldreel.pipelines.maintain.remove import remove
from worldreel.shared import shards
from worldreel.shared.errors import InputError


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("rewriting")
    living.put(root / "in", a=0, b=1, c=2, d=3)
    run_annotate(root / "in", root / "out")
    return root / "out"


@pytest.fixture
def out(original: Path, tmp_path: Path) -> Path:
    """A dataset of two tars."""
    return shutil.copytree(original, tmp_path / "out")


def one_clip_of_each_tar(out: Path, position: int = 0) -> list[str]:
    return [table["clip_id"][position].as_py() for table in shards.iter_index(out)]


def read_shard_files(out: Path) -> dict[str, bytes]:
    return {path.name: path.read_bytes() for path in (out / "shards").iterdir()}


def remove_until_the_commit(out: Path, clip_ids: list[str]) -> None:
    """Runs `remove`, and kills it after it has rewritten the tars but before it commits them."""
    prepare = DatasetEdit.prepare

    def prepare_and_die(edit: DatasetEdit) -> None:
        prepare(edit)
        raise living.Killed

    with patch.object(DatasetEdit, "prepare", prepare_and_die), pytest.raises(living.Killed):
        remove(str(out), clip_ids)


def test_remove_rewrites_tars_in_parallel(out: Path) -> None:
    both_tars = threading.Barrier(2)

    with living.before_each_change(lambda uri: uri.endswith(".1.tar") and both_tars.wait(timeout=60)):
        remove(str(out), one_clip_of_each_tar(out))

    assert len(list(out.glob("shards/*.1.tar"))) == 2


def test_resumed_remove_reuses_the_tars_that_it_rewrote_before_the_interruption(out: Path, tmp_path: Path) -> None:
    clip_ids = one_clip_of_each_tar(out)
    uninterrupted = shutil.copytree(out, tmp_path / "uninterrupted")
    remove(str(uninterrupted), clip_ids)
    remove_until_the_commit(out, clip_ids)

    changed_uris: list[str] = []
    with living.before_each_change(changed_uris.append):
        remove(str(out), clip_ids)

    assert not [uri for uri in changed_uris if uri.endswith(".1.tar")]
    assert read_shard_files(out) == read_shard_files(uninterrupted)


def test_remove_discards_the_uncommitted_tars_of_a_different_interrupted_remove(out: Path, tmp_path: Path) -> None:
    other_ids = one_clip_of_each_tar(out, position=1)[:1]
    uninterrupted = shutil.copytree(out, tmp_path / "uninterrupted")
    remove(str(uninterrupted), other_ids)
    remove_until_the_commit(out, one_clip_of_each_tar(out))

    remove(str(out), other_ids)

    assert read_shard_files(out) == read_shard_files(uninterrupted)


def test_annotate_leaves_only_current_tars_after_an_interrupted_removal(original: Path, out: Path) -> None:
    remove_until_the_commit(out, one_clip_of_each_tar(out))

    run_annotate(original.with_name("in"), out)

    assert {path.name for path in out.glob("shards/*.tar")} == set(shards.read_index(out)["shard"].to_pylist())


def test_remove_fails_on_a_truncated_clip_in_the_same_tar_unless_it_is_removed_too(out: Path) -> None:
    clip_ids = one_clip_of_each_tar(out)
    truncated = next(shards.iter_index(out)).to_pylist()[-1]
    os.truncate(out / "shards" / truncated["shard"], truncated["parts"][-1]["offset"])
    before = read_shard_files(out)

    with pytest.raises(InputError, match=f"clip {truncated['clip_id']}: .* No shard was replaced"):
        remove(str(out), clip_ids)
    assert read_shard_files(out).items() >= before.items()
    assert len(shards.read_index(out)) == 6

    remove(str(out), [*clip_ids, truncated["clip_id"]])
    assert len(list(shards.read_clips(out))) == 5
