"""An export commits its clips in batches, and workers move their files."""

from pathlib import Path

import pytest

from tests.support.published import visible_files
from worldreel.pipelines.engine.tasks import Done, Failure
from worldreel.pipelines.export.commit_queue import CommitQueue, move_files
from worldreel.shared import files, output
from worldreel.shared.errors import InputError
from worldreel.shared.output import Output, RecordEntry, kinds


def add_clip(queue: CommitQueue, target: Output, name: str) -> None:
    staged = output.stage_file(Path(__file__), files.join(target.staging(), "0"), destination=target.uri(name))
    queue.add(name, RecordEntry(files=[name]), {name: staged})


def test_commit_queue_batches_clips_that_finish_while_files_are_being_moved(tmp_path: Path) -> None:
    with output.write(tmp_path, kinds.EXPORT) as target:
        queue = CommitQueue(target)
        add_clip(queue, target, "a")
        (move,) = queue.commit_batch()
        for name in "bc":
            add_clip(queue, target, name)
            assert queue.commit_batch() == []

        move_files(move)
        queue.finish_move(Done())

        assert [task.key for task in queue.commit_batch()] == ["b", "c"]
        assert output.read(tmp_path).version == 2


def test_moving_exported_files_into_place_is_idempotent(tmp_path: Path) -> None:
    with output.write(tmp_path, kinds.EXPORT) as target:
        queue = CommitQueue(target)
        add_clip(queue, target, "a")
        (move,) = queue.commit_batch()

        move_files(move)
        move_files(move)

        assert list(visible_files(tmp_path)) == ["a"]


def test_commit_queue_moves_the_files_itself_if_the_worker_crashes(tmp_path: Path) -> None:
    with output.write(tmp_path, kinds.EXPORT) as target:
        queue = CommitQueue(target)
        add_clip(queue, target, "a")
        queue.commit_batch()

        queue.finish_move(Failure(kind="crash", message=""))

        assert list(visible_files(tmp_path)) == ["a"]


def test_commit_queue_refuses_to_overwrite_a_file_that_the_user_created(tmp_path: Path) -> None:
    (tmp_path / "a").write_text("mine")
    with output.write(tmp_path, kinds.EXPORT) as target:
        queue = CommitQueue(target)
        add_clip(queue, target, "a")

        with pytest.raises(InputError, match="was not written by worldreel"):
            queue.commit_batch()


def test_commit_queue_refuses_to_overwrite_an_exported_file_that_the_user_edited(tmp_path: Path) -> None:
    with output.write(tmp_path, kinds.EXPORT) as target:
        target.put("a", "1", {"a": b"ours"})
        (tmp_path / "a").write_text("edited")
        queue = CommitQueue(target)
        add_clip(queue, target, "a")

        with pytest.raises(InputError, match="was changed after worldreel wrote it"):
            queue.commit_batch()
