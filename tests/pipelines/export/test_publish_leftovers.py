"""The work that an interrupted `worldreel publish` leaves behind must not keep removed clips."""

import os
import shutil
from pathlib import Path
from types import ModuleType
from unittest.mock import patch

import pytest

from tests.support import living
from tests.support.command import refusal
from tests.support.workers.threads import run_annotate
from worldreel.pipelines.export.publish import clips
from worldreel.pipelines.maintain.remove import remove
from worldreel.shared import shards
from worldreel.shared.files import temporary

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def original(tmp_path_factory: pytest.TempPathFactory) -> Path:
    root = tmp_path_factory.mktemp("leftovers")
    living.put(root / "in", a=0)
    run_annotate(root / "in", root / "out")
    return root / "out"


@pytest.fixture
def dataset(original: Path, tmp_path: Path) -> Path:
    """A dataset of two clips that was not curated, so that `publish --kept` is refused."""
    return shutil.copytree(original, tmp_path / "dataset")


@pytest.fixture
def clip_id(dataset: Path) -> str:
    return shards.read_index(dataset)["clip_id"][0].as_py()


def publish_until(module: ModuleType, function: str, dataset: Path, dest: Path) -> None:
    with patch.object(module, function, side_effect=KeyboardInterrupt), pytest.raises(KeyboardInterrupt):
        clips.publish(str(dataset), str(dest), codec="plain")


def test_removing_a_clip_also_deletes_it_from_an_interrupted_hub_upload_folder(dataset: Path, clip_id: str) -> None:
    copy_for_hub = dataset / "published" / "me--set"
    publish_until(shards, "write_shard", dataset, copy_for_hub)
    assert living.files_with(clip_id, copy_for_hub)

    remove(str(dataset), [clip_id])

    assert not living.files_with(clip_id, copy_for_hub)


@pytest.mark.parametrize(("module", "function"), [(shards, "write_shard"), (clips, "_commit")])
def test_failed_publish_still_deletes_leftover_files_of_a_removed_clip(
    dataset: Path, clip_id: str, module: ModuleType, function: str
) -> None:
    """The files were left by an earlier, interrupted `publish`."""
    dest = dataset.with_name("publication")
    publish_until(module, function, dataset, dest)
    remove(str(dataset), [clip_id])
    assert living.files_with(clip_id, dest)

    refusal("publish", dataset, dest, "--kept")

    assert not living.files_with(clip_id, dest)


def test_failed_publish_keeps_leftover_shards_that_hold_no_removed_clip(dataset: Path, clip_id: str) -> None:
    """The shards were left by an earlier, interrupted `publish`."""
    dest = dataset.with_name("publication")
    remove(str(dataset), [clip_id])
    publish_until(clips, "_commit", dataset, dest)

    refusal("publish", dataset, dest, "--kept")

    assert len(list(dest.glob("shards/*.tar"))) == 1


def test_publish_deletes_the_temporary_file_of_a_killed_update(dataset: Path) -> None:
    dest = dataset.with_name("publication")
    clips.publish(str(dataset), str(dest), codec="plain")
    leftover = dest / ".worldreel" / temporary.name_for("lineage.json")
    leftover.touch()
    os.utime(leftover, (0, 0))

    clips.publish(str(dataset), str(dest), codec="plain")

    assert not leftover.exists()
