"""Atomic writes, sorted listings and range reads, on a disk and on local S3 and Google Cloud Storage servers."""

import http.server
import os
import socket
import subprocess
import sys
import threading
import time
import urllib.request
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import BinaryIO
from urllib.parse import quote

import numpy as np
import pytest

from tests.support.servers import minio
from tests.support.servers.http_handler import Handler
from tests.support.tars import matches_its_index
from worldreel.shared import files, shards
from worldreel.shared.clip import AnnotatedClip
from worldreel.shared.errors import InputError
from worldreel.shared.files import buckets
from worldreel.shared.files.reading import OPEN_HANDLES
from worldreel.shared.files.temporary import STALE_SECONDS

TREE = ("a/1.mp4", "a/2.MP4", "a/b/c/3.mp4", "a.mp4", "a0/4.mp4", "é è+%20#?.mp4", "notes.txt", "z/5.mkv")


@pytest.fixture(params=["local", "file", "s3", "gs"])
def root(request: pytest.FixtureRequest, tmp_path: Path) -> str:
    """An empty folder of every kind that can be had here."""
    if request.param in ("s3", "gs"):
        return request.getfixturevalue("bucket" if request.param == "s3" else "google_bucket") + "/some folder"
    return str(tmp_path / "files") if request.param == "local" else (tmp_path / "files").as_uri()


def write_tree(root: str, names: tuple[str, ...] = TREE) -> None:
    for name in names:
        files.write_whole(files.join(root, quote(name) if root.startswith("file:") else name), name.encode())


def test_file_can_be_written_read_overwritten_and_removed_on_every_storage(root: str) -> None:
    data = np.random.default_rng(0).bytes(200_000)
    uri = files.join(root, "deep", "er", "x.bin")
    assert not files.exists(uri)

    files.write_whole(uri, data)
    assert files.exists(uri)
    assert files.is_folder(files.join(root, "deep"))
    assert not files.is_folder(uri)
    assert files.size(uri) == len(data)

    assert files.read_bytes(uri) == data
    assert files.read_range(uri, 199_990, 10) == data[-10:]
    assert files.read_range(uri, 7, 0) == b""
    assert files.read_up_to(uri, 199_990, 100) == data[-10:]
    with pytest.raises(InputError, match=r"x\.bin: ends after 10 of 100 bytes at 199990"):
        files.read_range(uri, 199_990, 100)

    files.write_whole(uri, b"")
    assert files.size(uri) == 0

    files.remove(uri)
    files.remove(uri)
    assert not files.exists(uri)


def test_opened_file_supports_seeking_on_every_storage(root: str) -> None:
    data = np.random.default_rng(1).bytes(3 * files.READ_AHEAD_BYTES + 17)
    files.write_whole(files.join(root, "x"), data)

    with files.open_input(files.join(root, "x")) as file:
        assert file.read(5) == data[:5]
        assert file.seek(-9, os.SEEK_END) == len(data) - 9
        assert file.read() == data[-9:]
        assert file.seek(1000) == 1000
        assert file.read() == data[1000:]
        assert file.read() == b""


def test_reads_are_not_stale_after_a_file_is_replaced_or_removed(root: str) -> None:
    uri = files.join(root, "x")
    for content in (b"first", b"longer", b"short"):
        files.write_whole(uri, content)
        assert files.read_range(uri, 0, len(content)) == content
        assert files.read_bytes(uri) == content
        assert files.size(uri) == len(content)

    files.remove(uri)
    with pytest.raises(files.NotFound, match="x: no such file"):
        files.read_range(uri, 0, 1)


def test_list_files_sorts_by_path_and_skips_hidden_files_and_other_suffixes(root: str) -> None:
    write_tree(root, (*TREE, ".hidden.mp4", ".git/6.mp4"))

    uris = list(files.list_files(root, (".mp4", ".mkv")))

    start = len(str(files.split(root)[1])) + 1
    names = [files.split(uri)[1][start:] for uri in uris]
    assert names == sorted(name for name in TREE if name != "notes.txt")
    for uri, name in zip(uris, names):
        assert files.read_bytes(uri) == name.encode()

    assert list(files.list_files(uris[0])) == [uris[0]]
    with pytest.raises(files.NotFound, match="nowhere: no such file or folder"):
        list(files.list_files(files.join(root, "nowhere")))


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("*.mp4", ["a.mp4", "é è+%20#?.mp4"]),
        ("a/*", ["a/1.mp4", "a/2.MP4"]),
        ("a*/[0-9].mp4", ["a/1.mp4", "a0/4.mp4"]),
        ("**/*.mp4", ["a.mp4", "a/1.mp4", "a/b/c/3.mp4", "a0/4.mp4", "é è+%20#?.mp4"]),
        ("[!a]/[0-5].*", ["z/5.mkv"]),
        ("a/**", ["a/1.mp4", "a/2.MP4", "a/b/c/3.mp4"]),
        ("?/5.mkv", ["z/5.mkv"]),
        ("é è+%20#?.mp4", ["é è+%20#?.mp4"]),
        ("x*", []),
    ],
)
@pytest.mark.parametrize("root", ["local", "s3"], indirect=True)
def test_list_files_expands_glob_patterns(root: str, pattern: str, expected: list[str]) -> None:
    write_tree(root)
    assert list(files.list_files(files.join(root, pattern))) == [files.join(root, name) for name in expected]


def test_listing_follows_symlinks_but_not_loops(tmp_path: Path) -> None:
    (tmp_path / "videos").mkdir()
    (tmp_path / "videos" / "1.mp4").write_bytes(b"1")
    (tmp_path / "videos" / "again").symlink_to(tmp_path / "videos")
    (tmp_path / "linked").symlink_to(tmp_path / "videos")
    assert list(files.list_files(tmp_path / "linked")) == [str(tmp_path / "linked" / "1.mp4")]


@pytest.mark.parametrize("root", ["local", "s3"], indirect=True)
def test_list_files_opens_folders_lazily(root: str, monkeypatch: pytest.MonkeyPatch) -> None:
    write_tree(root)
    opened: list[str] = []
    list_names = files.listing._list_names
    monkeypatch.setattr(files.listing, "_list_names", lambda folder: opened.append(folder) or list_names(folder))

    listing = files.list_files(root, (".mp4",))
    assert opened == []
    assert next(listing).endswith("a.mp4")
    assert opened == [root]


def test_failed_write_keeps_the_old_content_and_leaves_no_partial_file(root: str) -> None:
    def fail(file: BinaryIO) -> None:
        file.write(b"half of it")
        raise RuntimeError("no more")

    uri = files.join(root, "x")
    with pytest.raises(RuntimeError):
        files.write_whole(uri, fail)
    assert not files.exists(uri)

    files.write_whole(uri, b"old")
    with pytest.raises(RuntimeError):
        files.write_whole(uri, fail)
    assert files.read_bytes(uri) == b"old"
    assert [files.split(listed) for listed in files.list_files(root)] == [files.split(uri)]
    if not files.is_remote(root):
        assert os.listdir(files.split(root)[1]) == ["x"]


@pytest.mark.slow
def test_streamed_write_larger_than_one_upload_part_is_read_back_intact(bucket: str) -> None:
    data = np.random.default_rng(2).bytes(27 << 20)

    def write(file: BinaryIO) -> None:
        for start in range(0, len(data), 1 << 20):
            file.write(data[start : start + (1 << 20)])

    files.write_whole(f"{bucket}/big", write)
    assert files.read_bytes(f"{bucket}/big") == data


KILLED = """
import sys, time
from worldreel.shared import files
def write(file):
    file.write(b"x" * 1_000_000); file.flush(); print("writing", flush=True); time.sleep(60)
files.write_whole(sys.argv[1], write)
"""


def test_killed_writer_leaves_only_a_hidden_temporary_file_that_cleanup_removes(root: str) -> None:
    uri = files.join(root, "x")
    with subprocess.Popen([sys.executable, "-c", KILLED, uri], stdout=subprocess.PIPE) as writer:
        assert writer.stdout is not None
        assert writer.stdout.readline() == b"writing\n"
        files.sweep(root)  # must keep the temporary file, because its writer lives
        writer.kill()

    assert not files.exists(uri)
    if not files.is_remote(root):
        folder = Path(files.split(root)[1])
        assert len(list(folder.iterdir())) == 1
        assert list(files.list_files(root)) == []
        files.sweep(root)
        assert list(folder.iterdir()) == []


def test_cleanup_removes_only_stale_temporary_files(tmp_path: Path) -> None:
    ages = {
        ".x.tar.tmp-elsewhere-1-1": STALE_SECONDS + 60,  # another machine's, long ago
        ".y.tar.tmp-elsewhere-1-1": 0.0,  # another machine's, just now
        f".z.tar.tmp-{files.temporary._host()}-{os.getpid()}-1": 0.0,  # ours
        ".bashrc": 1e6,
        "x.tar": 1e6,
    }
    for name, age in ages.items():
        (tmp_path / name).write_bytes(b"")
        os.utime(tmp_path / name, (time.time() - age,) * 2)

    files.sweep(tmp_path)
    assert {path.name for path in tmp_path.iterdir()} == set(ages) - {".x.tar.tmp-elsewhere-1-1"}


def test_concurrent_writes_to_one_file_are_not_interleaved(root: str) -> None:
    uri = files.join(root, "x")
    contents = [bytes([n]) * 100_000 for n in range(16)]
    with ThreadPoolExecutor(8) as pool:
        list(pool.map(lambda content: files.write_whole(uri, content), contents))
    assert files.read_bytes(uri) in contents


def test_range_reads_from_several_threads_return_the_right_bytes(root: str) -> None:
    data = np.random.default_rng(3).bytes(100_000)
    uris = [files.join(root, f"{n}") for n in range(3)]
    for uri in uris:
        files.write_whole(uri, data)
    offsets = np.random.default_rng(4).integers(0, 99_000, 60)

    with ThreadPoolExecutor(8) as pool:
        chunks = list(pool.map(lambda n: files.read_range(uris[n % 3], int(offsets[n]), 1000), range(60)))

    assert chunks == [data[offset : offset + 1000] for offset in offsets]


def test_range_reads_keep_a_bounded_number_of_files_open(tmp_path: Path) -> None:
    before = len(os.listdir("/proc/self/fd"))
    for n in range(OPEN_HANDLES + 50):
        files.write_whole(tmp_path / str(n), b"12345")
        assert files.read_range(tmp_path / str(n), 1, 2) == b"23"
    assert len(os.listdir("/proc/self/fd")) <= before + OPEN_HANDLES


def test_check_writable_leaves_no_file_behind(root: str) -> None:
    files.check_writable(root)
    assert not files.exists(root) or list(files.list_files(root)) == []


def test_identity_changes_with_the_content_and_not_with_the_path(root: str) -> None:
    other = b"two" if files.is_remote(root) else b"three"  # on a disk only the size counts
    for name, content in (("a", b"one"), ("b", b"one"), ("c", other)):
        files.write_whole(files.join(root, name), content)
    original, same, changed = (files.identity(files.join(root, name)) for name in "abc")
    assert original == same != changed


@pytest.mark.parametrize(
    ("uri", "sentence"),
    [
        ("ftp://x/y.mp4", "ftp://x/y.mp4: expected a local path, file://, s3:// or gs://"),
        ("s3://", "s3://: names no bucket"),
        ("/proc/none/x", "/proc/none/x: no such file"),
    ],
)
def test_reading_an_unsupported_or_missing_uri_raises_a_clear_error(uri: str, sentence: str) -> None:
    with pytest.raises(InputError, match="^" + sentence):
        files.read_bytes(uri)


def test_missing_file_raises_not_found_but_missing_bucket_or_unwritable_path_raises_storage_error(
    root: str, bucket: str
) -> None:
    with pytest.raises(files.NotFound, match="x: no such file"):
        files.read_bytes(files.join(root, "x"))
    with pytest.raises(files.NotFound, match="x: no such file"):
        files.read_range(files.join(root, "x"), 0, 1)
    with pytest.raises(files.NotFound, match="x: no such file"):
        files.open_input(files.join(root, "x"))

    with pytest.raises(files.StorageError, match="not-a-bucket/x: there is no such bucket"):
        files.write_whole("s3://not-a-bucket/x", b"")
    with pytest.raises(files.StorageError, match="not-a-bucket/x: there is no such bucket"):
        files.read_bytes("s3://not-a-bucket/x")  # a file that is missing is the data's fault, a bucket is not

    with pytest.raises(files.StorageError, match=r"/proc/x: (no permission to write it|cannot write it)"):
        files.write_whole("/proc/x", b"")
    files.write_whole(files.join(root, "file"), b"")
    if not files.is_remote(root):
        with pytest.raises(files.StorageError, match=r"file/below: cannot write it: (Not a directory|File exists)"):
            files.write_whole(files.join(root, "file", "below"), b"")


class FlakyS3(Handler):
    """A minimal S3 request handler with one object. It answers with the queued `failures` before it succeeds."""

    content = b"0123456789" * 1000
    failures: list[int | str]
    requests: list[str]

    def do_HEAD(self) -> None:
        self.answer(b"", {"Content-Length": str(len(self.content)), "Last-Modified": "Mon, 01 Jan 2024 00:00:00 GMT"})

    def do_GET(self) -> None:
        if "list-type" in self.path:
            self.answer(b"<ListBucketResult/>", {})
            return
        first, last = self.headers.get("Range", "bytes=0-9999").removeprefix("bytes=").split("-")
        body = self.content[int(first) : int(last) + 1]
        self.answer(body, {"Content-Length": str(len(body)), "Content-Range": f"bytes {first}-{last}/10000"}, 206)

    def do_PUT(self) -> None:
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        self.answer(b"", {"Content-Length": "0", "ETag": '"e"'})

    def answer(self, body: bytes, headers: dict[str, str], status: int = 200) -> None:
        """Logs the request and sends the response, or else the next queued failure: an error status or a hang-up."""
        self.requests.append(f"{self.command} {self.path}")
        failure = self.failures.pop(0) if self.failures else None
        if failure == "drop":
            self.connection.shutdown(socket.SHUT_RDWR)
            self.close_connection = True
            return
        if isinstance(failure, int):
            code = {403: "AccessDenied", 503: "SlowDown", 500: "InternalError"}[failure]
            body = f"<Error><Code>{code}</Code></Error>".encode()
            headers = {}
            status = failure
        self.send(status, body, headers)


@pytest.fixture
def moody(monkeypatch: pytest.MonkeyPatch) -> Iterator[type[FlakyS3]]:
    """Points the S3 client at a local server, and yields its handler class, in which tests queue failures."""
    handler = type("Handler", (FlakyS3,), {"failures": [], "requests": []})
    server = http.server.ThreadingHTTPServer(("127.0.0.1", 0), handler)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    for name, value in {
        "AWS_ENDPOINT_URL_S3": f"http://127.0.0.1:{server.server_port}",
        "AWS_ENDPOINT_URL": "http://127.0.0.1:1",  # the one for S3 alone goes before it
        "AWS_ACCESS_KEY_ID": "someone",
        "AWS_SECRET_ACCESS_KEY": "something",
    }.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setattr(buckets, "FIRST_WAIT_SECONDS", 0.01)
    yield handler
    server.shutdown()
    server.server_close()


@pytest.mark.parametrize("failure", [503, 500, "drop"])
def test_transient_errors_are_retried(moody: type[FlakyS3], failure: int | str) -> None:
    moody.failures[:] = [failure] * 11
    assert files.read_range("s3://b/x", 5, 10) == moody.content[5:15]
    moody.failures[:] = [failure] * 11
    files.write_whole("s3://b/y", b"content")
    assert sum(request.startswith("PUT") for request in moody.requests) == 12


def test_sequential_s3_read_doubles_its_read_ahead_to_save_requests(moody: type[FlakyS3]) -> None:
    moody.content = bytes(range(256)) * (40 << 12)
    with files.open_input("s3://b/x") as file:
        assert b"".join(iter(lambda: file.read(100_000), b"")) == moody.content
        assert [request.split()[0] for request in moody.requests] == ["HEAD"] + 6 * ["GET"]  # 1, 2, 4, 8, 16 and 9 MiB
        file.seek(5)
        assert file.read(10) == moody.content[5:15]


@pytest.mark.slow
def test_busy_s3_server_is_retried_for_long_but_one_that_never_answered_fails_fast(
    moody: type[FlakyS3], monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The waits are shortened, so that a second stands for an outage of minutes."""
    monkeypatch.setattr(buckets, "BRIEF_SECONDS", 0.1)
    monkeypatch.setattr(buckets, "MAX_WAIT_SECONDS", 0.1)

    moody.failures[:] = [503] * 30
    assert files.read_bytes("s3://b/x") == moody.content
    assert "503) during HeadObject operation: No response body.; trying again for 5 min" in capsys.readouterr().err

    moody.failures[:] = ["drop"] * 30
    assert files.read_bytes("s3://b/x") == moody.content

    monkeypatch.setenv("AWS_ENDPOINT_URL_S3", "http://127.0.0.1:1")
    with pytest.raises(files.StorageError, match="cannot read it"):  # at once: the address may be wrong
        files.read_bytes("s3://b/x")


@pytest.mark.skipif(minio.VARIABLE in os.environ, reason="MinIO refuses such keys")
def test_s3_keys_with_a_double_slash_are_listed_but_rejected_when_read(bucket: str, s3_server: str) -> None:
    for key in ("in/", "in//a.mp4", "in/b.mp4", "in/sub/", "in/sub/c.mp4", "in/sub//d.mp4", "in/empty/"):
        url = f"{s3_server}/{bucket.removeprefix('s3://')}/{key}"
        urllib.request.urlopen(urllib.request.Request(url, data=b"1234", method="PUT")).close()

    listed = [uri.removeprefix(f"{bucket}/in") for uri in files.list_files(f"{bucket}/in", (".mp4",))]
    assert listed == ["//a.mp4", "/b.mp4", "/sub//d.mp4", "/sub/c.mp4"]
    assert files.list_folder(f"{bucket}/in") == ["/a.mp4", "b.mp4", "empty/", "sub/"]
    with pytest.raises(InputError, match=r"in//a\.mp4: has an empty name between two slashes"):
        files.read_bytes(f"{bucket}/in//a.mp4")


def test_pattern_with_two_stars_inside_a_name_is_refused(tmp_path: Path) -> None:
    with pytest.raises(InputError, match=r"must stand alone between slashes, as in videos/\*\*/\*\.mp4"):
        list(files.list_files(f"{tmp_path}/**.mp4"))


def test_a_folder_is_listed_one_level_deep(root: str) -> None:
    for name in ("a/b/x", "a/y", "a.txt", "c/z"):
        files.write_whole(files.join(root, name), b"1")
    assert files.list_folder(root) == ["a.txt", "a/", "c/"]
    assert files.list_folder(files.join(root, "a")) == ["b/", "y"]


def test_a_removed_folder_leaves_nothing_behind(root: str) -> None:
    for name in ("a/x", "a/b/y", "c"):
        files.write_whole(files.join(root, name), b"1")
    files.remove_folder(files.join(root, "a"))
    files.remove_folder(files.join(root, "a"))
    assert files.list_folder(root) == ["c"]


def test_retries_end_with_a_storage_error_if_the_server_stays_busy(
    moody: type[FlakyS3], monkeypatch: pytest.MonkeyPatch
) -> None:
    moody.failures[:] = [503] * 1000
    monkeypatch.setattr(buckets, "patience_seconds", 0.3)
    with pytest.raises(files.StorageError, match=r"^s3://b/x: cannot read it: .*(SLOW_DOWN|503)") as error:
        files.read_range("s3://b/x", 5, 10)
    assert "\n" not in str(error.value)


def test_denied_s3_access_is_reported_without_retries(moody: type[FlakyS3]) -> None:
    moody.failures[:] = [403] * 1000
    with pytest.raises(
        files.StorageError, match=r"^s3://b/y: no permission to write it \(check permissions or credentials\)$"
    ):
        files.write_whole("s3://b/y", b"content")
    with pytest.raises(files.StorageError, match=r"^s3://b/x: no permission to read it"):
        files.read_range("s3://b/x", 5, 10)
    assert len(moody.requests) < 6


def test_google_storage_is_reached_by_its_emulator_variable(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("STORAGE_EMULATOR_HOST", "http://127.0.0.1:9")
    filesystem, path = files.resolve("gs://bucket/a/b")
    assert (filesystem.type_name, path) == ("gcs", "bucket/a/b")


def test_shards_are_written_and_read_in_a_bucket_as_on_a_disk(
    bucket: str, make_clip: Callable[..., AnnotatedClip], tmp_path: Path
) -> None:
    clips = [make_clip("a0"), make_clip("b0")]
    items = [(clip.id, shards.encode(clip, shards.Store()), shards.index_row(clip)) for clip in clips]

    for folder in (f"{bucket}/run/shards", tmp_path):
        shards.write_shard(folder, "s-000000", items)
        shards.write_shard(folder, "s-000001", [])
    for name in ("s-000000.tar", "s-000000.parquet"):
        assert files.read_bytes(f"{bucket}/run/shards/{name}") == (tmp_path / name).read_bytes()

    loaded_clips = list(shards.read_clips(f"{bucket}/run"))
    assert [clip.id for clip in loaded_clips] == ["a0", "b0"]
    assert [clip.id for clip in shards.read_clips(f"{bucket}/run/shards/s-000000.tar")] == ["a0", "b0"]

    rows = shards.read_index(f"{bucket}/run").to_pylist()
    assert shards.read_clip(f"{bucket}/run/shards", rows[1], ["depth"]).depth is not None
    assert [row["parts"] for row in shards.index_plain_tar(f"{bucket}/run/shards/s-000000.tar")] == [
        row["parts"] for row in rows
    ]
    assert matches_its_index(f"{bucket}/run/shards", "s-000000")

    shards.write_artifact(f"{bucket}/artifacts/a0.tar", *items[0])
    assert shards.read_artifact(f"{bucket}/artifacts/a0.tar") == items[0]


def test_a_bucket_that_was_gone_for_one_request_is_no_missing_file(bucket: str) -> None:
    with pytest.raises(OSError, match="not-a-bucket") as refusal:
        buckets.resolve(bucket)[0].open_output_stream("not-a-bucket/x").close()

    assert isinstance(buckets.explain(f"{bucket}/x", "write", refusal.value), files.StorageError)
