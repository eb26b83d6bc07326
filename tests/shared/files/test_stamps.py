"""Stamps of files in buckets and on servers. Those on disks are tested with the runs that use them."""

import threading
from http.server import ThreadingHTTPServer

import pytest

from tests.support.servers.http_handler import Handler
from worldreel.shared import files
from worldreel.shared.files import buckets, stamps


def test_bucket_listing_and_single_requests_report_the_same_file_sizes_and_times(
    bucket: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    uris = [f"{bucket}/in/{name}.mp4" for name in "abc"]
    for size, uri in enumerate(uris[:2], 1):
        files.write_whole(uri, bytes(size))
    monkeypatch.setattr(buckets, "_COARSE_NS", 0)

    single = stamps.Reader().read(uris)
    assert [*map(stamps.size, single[:2]), single[2]] == [1, 2, stamps.ABSENT]
    assert [stamp for _, stamp in files.list_stamped(f"{bucket}/in")] == single[:2]

    # With a listing, only the missing file needs a request of its own.
    requested = []
    read = stamps.read
    monkeypatch.setattr(stamps, "WORTH_A_LISTING", 3)
    monkeypatch.setattr(stamps, "read", lambda uri: requested.append(uri) or read(uri))
    assert stamps.Reader().read(uris) == single
    assert requested == uris[2:]


def test_just_written_file_with_a_coarse_timestamp_never_counts_as_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    times = iter((7_100_000_000, 7_200_000_000, 60_000_000_000, 61_000_000_000))
    monkeypatch.setattr(buckets.time, "time_ns", lambda: next(times, 0))
    early, again, late, later = (buckets.stamp(5, 7 * 10**9) for _ in range(4))
    assert len({early, again, late}) == 3
    assert late == later


class Status(Handler):
    """Answers with the HTTP status that the path names."""

    def do_GET(self) -> None:
        self.send(int(self.path[1:]), b"", {})


def test_a_forbidden_address_is_unreachable_and_not_absent() -> None:
    with ThreadingHTTPServer(("127.0.0.1", 0), Status) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        found = [stamps.read(f"http://127.0.0.1:{server.server_port}/{status}") for status in (404, 410, 403)]
        server.shutdown()

    assert found == [stamps.ABSENT, stamps.ABSENT, stamps.UNREACHABLE]
