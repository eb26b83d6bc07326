"""An output folder on its own: its kind, its commits, and the files of others."""

import itertools
import os
from pathlib import Path

import pytest

from tests.support.living import killed_after
from worldreel.shared import files, output
from worldreel.shared.errors import InputError
from worldreel.shared.output import RecordEntry, kinds


@pytest.fixture(params=["disk", "bucket"])
def folder(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    return str(tmp_path / "to") if request.param == "disk" else f"{request.getfixturevalue('bucket')}/to"


def visible(folder: str) -> dict[str, bytes]:
    return {uri.removeprefix(f"{folder}/"): files.read_bytes(uri) for uri in files.list_files(folder)}


def committed(folder: str) -> dict[str, bytes]:
    record = output.read(folder)
    assert record is not None
    return {name: files.read_bytes(record.uri(name)) for result in record.results.values() for name in result.files}


@pytest.mark.slow
def test_rewriting_an_output_deletes_its_old_files_and_keeps_the_users_files(folder: str) -> None:
    files.write_whole(f"{folder}/a/notes.txt", b"mine")
    with output.write(folder, kinds.EXPORT) as target:
        target.put("a", "1", {"a/x": b"1", "a/y": b"1"})
    with output.write(folder, kinds.EXPORT) as target:
        assert (target.is_up_to_date("a", "1"), target.is_up_to_date("a", "2")) == (True, False)
        files.write_whole(f"{(staging := target.staging())}/a/x", b"2")
        target.put("a", "2", output.staged_files(staging))
    assert visible(folder) == {"a/notes.txt": b"mine", "a/x": b"2"}

    # An output with a missing file is out of date.
    files.remove(f"{folder}/a/x")
    with output.write(folder, kinds.EXPORT) as target:
        assert not target.is_up_to_date("a", "2")


def test_output_folder_never_replaces_or_deletes_a_file_that_the_user_wrote_or_edited(tmp_path: Path) -> None:
    (tmp_path / "README.md").write_text("mine")
    with (
        pytest.raises(InputError, match=r"README\.md: was not written by worldreel"),
        output.write(tmp_path, kinds.MODEL) as target,
    ):
        target.put("card", "1", {"other": b"", "README.md": b"ours"})
    assert os.listdir(tmp_path) == ["README.md"]
    with (
        pytest.raises(InputError, match="was not written by worldreel"),
        output.write(tmp_path, kinds.DEMO, working=["README.md"]),
    ):
        pass

    # A file that worldreel wrote becomes the user's once it is edited.
    with output.write(tmp_path, kinds.MODEL) as target:
        target.put("card", "1", {"card.md": b"ours"})
        (tmp_path / "card.md").write_text("edited")
        with pytest.raises(InputError, match="was changed after worldreel wrote it"):
            target.put("card", "2", {"card.md": b"new"})
        target.keep_only([])
    assert visible(str(tmp_path)) == {"README.md": b"mine", "card.md": b"edited"}


def test_training_run_folder_is_rejected_as_the_output_of_other_commands(folder: str) -> None:
    with output.write(folder, kinds.TRAINING):
        assert output.is_busy(folder, kinds.TRAINING)
    assert output.kind_of(folder) is kinds.TRAINING

    for place, kind, inputs, message in (
        (folder, kinds.EXPORT, (), "holds a training run, expected an export or a new folder"),
        (folder, kinds.CURATION, (), "holds a training run, expected clips"),
        (folder, kinds.TRAINING, (f"{folder}/",), "is also the input"),
        (f"{folder}/checkpoints", kinds.PAGE, (), "is a part of"),
    ):
        with pytest.raises(InputError, match=message), output.write(place, kind, inputs=inputs):
            pass


def test_output_commit_is_atomic_when_killed_at_any_write(tmp_path: Path) -> None:
    before = {"a": b"1", "big-1": b"1", "gone": b"1"}
    after = {"a": b"2", "big-2": b"2"}

    def change(folder: str) -> None:
        with output.write(folder, kinds.EXPORT) as target:
            if not target.is_up_to_date("r", "2"):
                target.reserve(["big-2"])
                files.write_whole(target.uri("big-2"), b"2")
                target.commit({"r": RecordEntry(fingerprint="2", files=["a", "big-2"])}, {"a": b"2"})

    outcomes = []
    for writes in itertools.count():
        with output.write(folder := str(tmp_path / str(writes)), kinds.EXPORT) as target:
            target.put("r", "1", before)

        with killed_after(writes) as kills:
            change(folder)
        outcomes.append([before, after].index(committed(folder)))

        # The next writer cleans up, and can complete the change.
        with output.write(folder, kinds.EXPORT):
            assert visible(folder) == [before, after][outcomes[-1]]
        change(folder)
        assert visible(folder) == after
        if not kills:
            break

    assert outcomes == sorted(outcomes)
    assert set(outcomes) == {0, 1}


def test_output_files_are_fsynced_before_the_commit_is_published(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A file counts as safe from a power loss once both its content and its folder have been synced."""
    synced_inodes: set[int] = set()
    synced_paths: set[str] = set()

    def sync(descriptor: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        synced_paths.update(map(str, path.iterdir())) if path.is_dir() else synced_inodes.add(path.stat().st_ino)

    def is_safe(path: str) -> bool:
        return path in synced_paths and os.stat(path).st_ino in synced_inodes

    def replace(old: str, new: str, replace=os.replace) -> None:
        if new.endswith("000000002.json"):
            assert os.stat(old).st_ino in synced_inodes
            assert all(map(is_safe, [target.uri("large"), *files.list_files(f"{place}/staged")]))
        replace(old, new)

    place = f"{tmp_path}/.worldreel/export"
    monkeypatch.setattr(os, "fsync", sync)
    monkeypatch.setattr(os, "replace", replace)

    with output.write(tmp_path, kinds.EXPORT) as target:
        target.reserve(["large"])
        files.write_whole(target.uri("large"), b"1")
        Path(staging := target.staging()).mkdir(parents=True)
        Path(staging, "by a library").write_bytes(b"2")
        new_contents = {"small": b"3", **output.staged_files(staging)}
        target.commit({"r": RecordEntry(files=["large", *new_contents])}, new_contents)
        assert is_safe(f"{place}/000000002.json")


def test_commit_file_size_does_not_grow_with_the_number_of_existing_outputs(tmp_path: Path) -> None:
    with output.write(tmp_path, kinds.EXPORT) as target:
        for number in (1000, 2000):
            target.commit({f"{number}": RecordEntry(fingerprint="1")})
            target.commit({str(other): RecordEntry() for other in range(number + 1, number + 1000)})
        first, _, later, _ = (path.stat().st_size for path in sorted(tmp_path.glob(".worldreel/export/0*.json")))
    assert first == later < 200
    assert os.listdir(tmp_path / ".worldreel" / "export") == ["record.json"]


def test_replacing_an_output_file_does_not_list_its_folder_again(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A listing for each output would make the time grow with the square of their number."""
    with output.write(tmp_path, kinds.EXPORT) as target:
        for key in "ab":
            target.put(key, "1", {f"clips/{key}1": b""})
        assert target.is_up_to_date("a", "1")

        with monkeypatch.context() as patch:
            patch.delattr(os, "scandir")
            patch.delattr(files, "sizes")
            target.put("a", "2", {"clips/a2": b""})
            assert target.is_up_to_date("b", "1")

    assert sorted(os.listdir(tmp_path / "clips")) == ["a2", "b1"]


@pytest.mark.parametrize(
    ("content", "message"),
    [
        ("{", "is damaged"),
        ('{"format": 99}', "update worldreel"),
        ('{"format": 1, "version": 0, "reserved": ["../victim"]}', "leads out of its folder"),
    ],
)
def test_output_folder_rejects_a_commit_log_that_is_damaged_too_new_or_points_outside(
    tmp_path: Path, content: str, message: str
) -> None:
    files.write_whole(tmp_path / "to/.worldreel/export/record.json", content.encode())
    (tmp_path / "victim").touch()
    with pytest.raises(InputError, match=message), output.write(tmp_path / "to", kinds.EXPORT):
        pass
    assert (tmp_path / "victim").exists()


def test_staged_file_does_not_overwrite_the_users_edit(folder: str) -> None:
    with output.write(folder, kinds.EXPORT) as target:
        target.put("a", "1", {"mask.png": target.stage(b"ours")})
    files.write_whole(f"{folder}/mask.png", b"mine")
    with pytest.raises(InputError, match=r"mask\.png: was changed"), output.write(folder, kinds.EXPORT) as target:
        target.put("a", "1", {"mask.png": target.stage(b"ours")})
    assert visible(folder) == {"mask.png": b"mine"}


def test_users_file_is_protected_even_if_a_deleted_output_had_its_name(tmp_path: Path) -> None:
    with output.write(tmp_path, kinds.EXPORT) as target:
        target.put("a", "1", {"a": b"ours"})
        target.keep_only([])
        (tmp_path / "a").write_bytes(b"mine")
        with pytest.raises(InputError, match="was not written by worldreel"):
            target.put("a", "2", {"a": b"ours"})


@pytest.mark.parametrize("name", ["training.json", "model.yaml"])
def test_training_run_folder_with_a_model_file_does_not_count_as_a_model(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("{}")
    assert kinds.holds_model(str(tmp_path))
    with output.write(tmp_path, kinds.TRAINING):
        assert not kinds.holds_model(str(tmp_path))


def test_deleted_output_file_counts_as_missing_despite_the_cached_listing(tmp_path: Path) -> None:
    with output.write(tmp_path, kinds.EXPORT) as target:
        target.put("a", "1", {"a": b""})
        result = target.results["a"]
        assert target.is_whole(result)

        target.commit({"a": None})

        assert not target.is_whole(result)
