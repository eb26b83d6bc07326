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
def test_a_result_replaces_all_its_files_and_no_others(folder: str) -> None:
    files.write_whole(f"{folder}/a/notes.txt", b"mine")
    with output.write(folder, kinds.EXPORT) as target:
        target.put("a", "1", {"a/x": b"1", "a/y": b"1"})
    with output.write(folder, kinds.EXPORT) as target:
        assert (target.is_up_to_date("a", "1"), target.is_up_to_date("a", "2")) == (True, False)
        files.write_whole(f"{(staging := target.staging())}/a/x", b"2")
        target.put("a", "2", output.staged_files(staging))
    assert visible(folder) == {"a/notes.txt": b"mine", "a/x": b"2"}
    files.remove(f"{folder}/a/x")
    with output.write(folder, kinds.EXPORT) as target:
        assert not target.is_up_to_date("a", "2")


def test_a_file_that_somebody_has_written_or_changed_stays(tmp_path: Path) -> None:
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
    with output.write(tmp_path, kinds.MODEL) as target:
        target.put("card", "1", {"card.md": b"ours"})
        (tmp_path / "card.md").write_text("edited")
        with pytest.raises(InputError, match="was changed after worldreel wrote it"):
            target.put("card", "2", {"card.md": b"new"})
        target.keep_only([])
    assert visible(str(tmp_path)) == {"README.md": b"mine", "card.md": b"edited"}


def test_a_folder_has_one_kind(folder: str) -> None:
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


def test_a_commit_that_is_killed_at_any_write_is_whole_or_absent(tmp_path: Path) -> None:
    before = {"a": b"1", "big-1": b"1", "gone": b"1"}
    after = {"a": b"2", "big-2": b"2"}

    def change(folder: str) -> None:
        with output.write(folder, kinds.EXPORT) as target:
            if not target.is_up_to_date("r", "2"):
                target.reserve(["big-2"])
                files.write_whole(target.uri("big-2"), b"2")
                target.commit({"r": RecordEntry(fingerprint="2", files=["a", "big-2"])}, {"a": b"2"})

    seen = []
    for writes in itertools.count():
        with output.write(folder := str(tmp_path / str(writes)), kinds.EXPORT) as target:
            target.put("r", "1", before)
        with killed_after(writes) as kills:
            change(folder)
        seen.append([before, after].index(committed(folder)))
        with output.write(folder, kinds.EXPORT):
            assert visible(folder) == [before, after][seen[-1]]
        change(folder)
        assert visible(folder) == after
        if not kills:
            break
    assert seen == sorted(seen)
    assert set(seen) == {0, 1}


def test_data_is_synced_before_it_is_committed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A model of a disk that loses power: it has the content of a file once that is synced, and its name once its folder is."""
    contents: set[int] = set()
    names: set[str] = set()

    def sync(descriptor: int) -> None:
        path = Path(os.readlink(f"/proc/self/fd/{descriptor}"))
        names.update(map(str, path.iterdir())) if path.is_dir() else contents.add(path.stat().st_ino)

    def is_safe(path: str) -> bool:
        return path in names and os.stat(path).st_ino in contents

    def replace(old: str, new: str, replace=os.replace) -> None:
        if new.endswith("000000002.json"):
            assert os.stat(old).st_ino in contents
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
        contents_ = {"small": b"3", **output.staged_files(staging)}
        target.commit({"r": RecordEntry(files=["large", *contents_])}, contents_)
        assert is_safe(f"{place}/000000002.json")


def test_a_commit_writes_as_much_however_many_results_there_are(tmp_path: Path) -> None:
    with output.write(tmp_path, kinds.EXPORT) as target:
        for number in (1000, 2000):
            target.commit({f"{number}": RecordEntry(fingerprint="1")})
            target.commit({str(other): RecordEntry() for other in range(number + 1, number + 1000)})
        first, _, later, _ = (path.stat().st_size for path in sorted(tmp_path.glob(".worldreel/export/0*.json")))
    assert first == later < 200
    assert os.listdir(tmp_path / ".worldreel" / "export") == ["record.json"]


def test_replacing_a_result_lists_no_folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A listing for each result would make the time grow with the square of their number."""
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
def test_a_bad_record_is_refused(tmp_path: Path, content: str, message: str) -> None:
    files.write_whole(tmp_path / "to/.worldreel/export/record.json", content.encode())
    (tmp_path / "victim").touch()
    with pytest.raises(InputError, match=message), output.write(tmp_path / "to", kinds.EXPORT):
        pass
    assert (tmp_path / "victim").exists()


def test_a_staged_file_that_somebody_has_corrected_stays(folder: str) -> None:
    with output.write(folder, kinds.EXPORT) as target:
        target.put("a", "1", {"mask.png": target.stage(b"ours")})
    files.write_whole(f"{folder}/mask.png", b"mine")
    with pytest.raises(InputError, match=r"mask\.png: was changed"), output.write(folder, kinds.EXPORT) as target:
        target.put("a", "1", {"mask.png": target.stage(b"ours")})
    assert visible(folder) == {"mask.png": b"mine"}


def test_a_users_file_under_the_name_of_a_deleted_one_stays(tmp_path: Path) -> None:
    with output.write(tmp_path, kinds.EXPORT) as target:
        target.put("a", "1", {"a": b"ours"})
        target.keep_only([])
        (tmp_path / "a").write_bytes(b"mine")
        with pytest.raises(InputError, match="was not written by worldreel"):
            target.put("a", "2", {"a": b"ours"})


@pytest.mark.parametrize("name", ["training.json", "model.yaml"])
def test_the_record_decides_whether_a_folder_holds_a_model(tmp_path: Path, name: str) -> None:
    (tmp_path / name).write_text("{}")
    assert kinds.holds_model(str(tmp_path))
    with output.write(tmp_path, kinds.TRAINING):
        assert not kinds.holds_model(str(tmp_path))


def test_a_result_is_not_whole_after_its_listed_file_was_deleted(tmp_path: Path) -> None:
    with output.write(tmp_path, kinds.EXPORT) as target:
        target.put("a", "1", {"a": b""})
        result = target.results["a"]
        assert target.is_whole(result)

        target.commit({"a": None})

        assert not target.is_whole(result)
