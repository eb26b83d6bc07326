"""Outages of Google Cloud Storage, with pyarrow's real client and a server on this machine."""

from collections.abc import Callable

import pytest

from tests.support.servers.google_storage import plan_failures
from worldreel.shared import files
from worldreel.shared.files import buckets

pytestmark = pytest.mark.slow

FOLDER = "gs://bucket/folder"
FILE = f"{FOLDER}/file"
OPERATIONS: dict[str, tuple[Callable[[], object], object]] = {
    "read": (lambda: files.read_bytes(FILE), b"content"),
    "read a range": (lambda: files.read_range(FILE, 1, 2), b"on"),
    "find a folder": (lambda: files.is_folder(FOLDER), True),
}


@pytest.fixture(autouse=True)
def impatient_client(google_bucket: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Shortens the retries of Google's own client, so that one failed request stands for an outage of seconds."""
    monkeypatch.setattr(buckets, "_GOOGLE_TIMEOUT_SECONDS", 0.05)
    monkeypatch.setattr(buckets, "FIRST_WAIT_SECONDS", 0.01)
    monkeypatch.setattr(buckets, "patience_seconds", 60.0)
    files.write_whole(FILE, b"content")


@pytest.mark.parametrize("name", OPERATIONS)
def test_an_outage_after_the_first_request_does_not_change_the_result(name: str) -> None:
    operation, expected = OPERATIONS[name]
    plan_failures([200, 503, 503])

    assert operation() == expected
    assert plan_failures([]) == []


def test_a_write_is_retried_after_each_kind_of_server_error() -> None:
    plan_failures([408, 429, 500, 502, 504, 504])

    files.write_whole(FILE, b"new")

    assert files.read_bytes(FILE) == b"new"


def test_a_lasting_outage_is_a_storage_error(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buckets, "patience_seconds", 0.0)
    plan_failures([200] + [503] * 100)

    with pytest.raises(files.StorageError, match=f"{FILE}: cannot read it"):
        files.read_bytes(FILE)


def test_a_denial_is_retried_while_waiting_for_access() -> None:
    plan_failures([403, 401])

    with buckets.waiting_for_access():
        assert files.read_bytes(FILE) == b"content"


def test_denied_access_is_not_retried_by_default() -> None:
    plan_failures([403])

    with pytest.raises(files.StorageError, match="no permission to read it"):
        files.read_bytes(FILE)


def test_a_key_that_may_not_list_can_tell_that_a_file_is_missing() -> None:
    plan_failures([200, 403, 403, 200, 403])

    assert not files.exists(f"{FOLDER}/other")
