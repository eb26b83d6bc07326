"""The snapshot of a record with very many files is stored in parts."""

from pathlib import Path

import pytest

from worldreel.shared import output
from worldreel.shared.errors import InputError
from worldreel.shared.output import checksums, kinds, record


@pytest.fixture
def snapshot(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Writes an output folder whose commit log snapshot is split into parts, and returns the snapshot's path."""
    monkeypatch.setattr(record, "_MAX_UNDIVIDED_FILES", 2)
    monkeypatch.setattr(record, "_RESULTS_PER_PART", 2)
    with output.write(tmp_path, kinds.EXPORT) as target:
        for name in "abcd":
            target.put(name, "1", {name: name.encode()}, {"name": name})
        target.commit({"d": None})
    return tmp_path / ".worldreel/export/record.json"


def test_commit_log_snapshot_in_several_parts_keeps_all_entries_and_checksums(snapshot: Path, tmp_path: Path) -> None:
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


def test_snapshot_is_split_by_the_number_of_files_rather_than_entries(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(record, "_MAX_UNDIVIDED_FILES", 2)

    with output.write(tmp_path, kinds.EXPORT) as target:
        target.put("clip", "1", dict.fromkeys("abc", b""))

    assert len((tmp_path / ".worldreel/export/record.json").read_bytes().splitlines()) > 1
