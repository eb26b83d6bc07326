"""The snapshot of a record with very many files is stored in parts."""

from pathlib import Path

import pytest

from worldreel.shared import output
from worldreel.shared.errors import InputError
from worldreel.shared.output import checksums, kinds, record


@pytest.fixture
def snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    monkeypatch.setattr(record, "_MAX_UNDIVIDED_FILES", 2)
    monkeypatch.setattr(record, "_RESULTS_PER_PART", 2)
    with output.write(tmp_path, kinds.EXPORT) as target:
        for name in "abcd":
            target.put(name, "1", {name: name.encode()}, {"name": name})
        target.commit({"d": None})
    return tmp_path / ".worldreel/export/record.json"


def test_a_divided_snapshot_keeps_all_results_and_checksums(snapshot: Path, tmp_path: Path) -> None:
    state = output.read(tmp_path)

    assert len(snapshot.read_bytes().splitlines()) > 2
    assert state.results == {
        name: output.RecordEntry(fingerprint="1", files=[name], facts={"name": name}) for name in "abc"
    }
    assert [state.checksum(name) for name in "abcd"] == [checksums.of_bytes(name.encode()) for name in "abcd"]


def test_a_snapshot_that_lacks_a_part_is_reported_as_damaged(snapshot: Path, tmp_path: Path) -> None:
    snapshot.write_bytes(snapshot.read_bytes().rpartition(b"\n")[0])

    with pytest.raises(InputError, match="is damaged"):
        output.read(tmp_path)


def test_a_few_results_with_many_files_are_divided_too(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(record, "_MAX_UNDIVIDED_FILES", 2)

    with output.write(tmp_path, kinds.EXPORT) as target:
        target.put("clip", "1", dict.fromkeys("abc", b""))

    assert len((tmp_path / ".worldreel/export/record.json").read_bytes().splitlines()) > 1
