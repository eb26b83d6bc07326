"""Stores with several regions, a private certificate, or the bucket in the host name; and large files."""

import threading
from contextlib import contextmanager

import pytest
from moto.server import create_backend_app
from werkzeug.serving import make_server, make_ssl_devcert

from worldreel.shared import files
from worldreel.shared.errors import NotFound, StorageError
from worldreel.shared.files import buckets


@contextmanager
def mock_s3(monkeypatch, refuse, certificate=None):
    """Runs a local mock S3 server, and yields a function that creates a bucket in it.

    `refuse(environ)` sees each request, and may fail it by returning (status, error code, headers).
    """
    storage = create_backend_app("s3")

    def answer(environ, start_response):
        if not (refusal := refuse(environ)):
            return storage(environ, start_response)
        environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        status, code, headers = refusal
        body = f"<Error><Code>{code}</Code><Message>refused</Message></Error>".encode()
        start_response(status, [*headers, ("Content-Length", str(len(body)))])
        return [b"" if environ["REQUEST_METHOD"] == "HEAD" else body]

    server = make_server("127.0.0.1", 0, answer, threaded=True, ssl_context=certificate)
    threading.Thread(target=server.serve_forever, args=(0.05,)).start()
    scheme = "https" if certificate else "http"
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"{scheme}://localhost:{server.port}")
    for name, value in {"ACCESS_KEY_ID": "a", "SECRET_ACCESS_KEY": "b", "EC2_METADATA_DISABLED": "true"}.items():
        monkeypatch.setenv(f"AWS_{name}", value)
    try:
        yield lambda bucket: storage.test_client().put(f"/{bucket}")
    finally:
        server.shutdown()
        server.server_close()


@pytest.mark.parametrize("first", ["write", "read", "list"])
def test_s3_client_follows_region_redirects_for_each_bucket(monkeypatch, first):
    regions = {}

    def redirect(environ):
        region = regions.get(environ["PATH_INFO"].split("/")[1])
        if region and f"/{region}/s3/" not in environ["HTTP_AUTHORIZATION"]:
            return "301 Moved Permanently", "PermanentRedirect", [("x-amz-bucket-region", region)]
        return None

    with mock_s3(monkeypatch, redirect) as create:
        for bucket, region in ((f"videos-{first}", "eu-west-1"), (f"clips-{first}", "us-west-2")):
            create(bucket)
            files.write_whole(f"s3://{bucket}/a", b"1")
            regions[bucket] = region
        for uri in [f"s3://{bucket}" for bucket in regions] * 2:
            if first == "write":
                files.write_whole(f"{uri}/a", b"1")
            if first == "list":
                assert list(files.list_files(uri)) == [f"{uri}/a"]
            assert files.read_bytes(f"{uri}/a") == b"1"


def test_virtual_addressing_style_reaches_an_s3_server_that_rejects_path_style(monkeypatch):
    def refuse_paths(environ):
        bucket, dot, environ["HTTP_HOST"] = environ["HTTP_HOST"].rpartition(".")
        for name in ("PATH_INFO", "RAW_URI", "REQUEST_URI"):
            environ[name] = f"/{bucket}{environ[name]}"
        return None if dot else ("403 Forbidden", "AccessDenied", [])

    with mock_s3(monkeypatch, refuse_paths) as create:
        create("hosted")
        with pytest.raises(StorageError, match="no permission"):
            files.write_whole("s3://hosted/a", b"1")

        monkeypatch.setenv("AWS_S3_ADDRESSING_STYLE", "virtual")
        files.write_whole("s3://hosted/a", b"1")
        assert files.read_bytes("s3://hosted/a") == b"1"


@pytest.mark.parametrize(
    ("status", "code"), [("400 Bad Request", "ExpiredToken"), ("403 Forbidden", "InvalidAccessKeyId")]
)
def test_expired_aws_key_is_named_as_a_possible_cause_of_the_error(monkeypatch, status, code):
    with mock_s3(monkeypatch, lambda environ: (status, code, [])):
        for request in (files.exists, files.read_bytes, files.sizes, lambda uri: files.write_whole(uri, b"")):
            with pytest.raises(StorageError, match=r"no permission .* whether the key has expired"):
                request("s3://bucket/a")


def test_prefix_limited_credentials_find_their_folder_and_denied_files_raise(monkeypatch):
    """A file that may not be read must give a permission error instead of looking absent."""

    def limit(environ):
        is_inside = "/out/" in environ["PATH_INFO"] or "prefix=out%2F" in environ["QUERY_STRING"]
        is_secret = environ["PATH_INFO"].endswith("secret") and environ["REQUEST_METHOD"] != "PUT"
        return (is_secret or not is_inside) and ("403 Forbidden", "AccessDenied", [])

    with mock_s3(monkeypatch, limit) as create:
        create("limited")
        assert not files.exists("s3://limited/out")
        files.write_whole("s3://limited/out/secret", b"1")
        assert files.is_folder("s3://limited/out")
        for name in ("out/secret", "other"):
            with pytest.raises(StorageError, match="no permission"):
                files.exists(f"s3://limited/{name}")


@pytest.mark.slow
def test_aws_ca_bundle_makes_a_self_signed_certificate_trusted(monkeypatch, tmp_path):
    certificate = make_ssl_devcert(str(tmp_path / "store"), host="localhost")
    monkeypatch.setenv("AWS_CA_BUNDLE", certificate[0])
    with mock_s3(monkeypatch, lambda environ: None, certificate) as create:
        create("private")
        assert files.is_folder("s3://private")


@pytest.mark.slow
def test_large_s3_object_is_moved_without_a_server_side_copy(monkeypatch):
    monkeypatch.setattr(files.writing, "_MAX_COPY_BYTES", 100)
    monkeypatch.setattr(files.writing, "_SEND_BYTES", 100)
    denied = ("403 Forbidden", "AccessDenied", [])
    with mock_s3(monkeypatch, lambda environ: "HTTP_X_AMZ_COPY_SOURCE" in environ and denied) as create:
        create("large")
        files.write_whole("s3://large/a", bytes(range(256)))
        files.move("s3://large/a", "s3://large/b")
        assert files.read_bytes("s3://large/b") == bytes(range(256))


@pytest.mark.slow
def test_failed_multipart_upload_leaves_no_object(monkeypatch):
    monkeypatch.setattr(files.writing, "_SEND_BYTES", 10 << 20)
    denied = ("403 Forbidden", "AccessDenied", [])
    with mock_s3(monkeypatch, lambda environ: "partNumber=2" in environ["QUERY_STRING"] and denied) as create:
        create("parts")
        with pytest.raises(StorageError, match="no permission"):
            files.write_whole("s3://parts/a", bytes(21 << 20))
        assert not files.exists("s3://parts/a")


READERS = {
    "whole": files.read_bytes,
    "stream": lambda uri: files.open_input(uri).read(1),
    "range": lambda uri: files.read_range(uri, 0, 1),
}


@pytest.mark.parametrize("way", READERS)
def test_s3_object_that_is_deleted_during_a_read_raises_not_found(monkeypatch, way):
    monkeypatch.setattr(buckets, "patience_seconds", 3.0)
    uri = f"s3://vanishing-{way}/commit.json"
    gets = []

    def vanish_at_first_get(environ):
        if not environ["PATH_INFO"].endswith(".json"):
            return None
        if environ["REQUEST_METHOD"] == "GET":
            gets.append(environ["PATH_INFO"])
        return ("404 Not Found", "NoSuchKey", []) if gets else None

    with mock_s3(monkeypatch, vanish_at_first_get) as create:
        create(f"vanishing-{way}")
        files.write_whole(uri, b"1")
        with pytest.raises(NotFound):
            READERS[way](uri)


@pytest.mark.parametrize("way", READERS)
def test_s3_read_is_retried_after_internal_server_errors(monkeypatch, way):
    uri = f"s3://busy-{way}/commit.json"
    refusals = [("500 Internal Server Error", "InternalError", [])] * 3

    def refuse_gets(environ):
        return refusals.pop() if refusals and environ["REQUEST_METHOD"] == "GET" else None

    with mock_s3(monkeypatch, refuse_gets) as create:
        create(f"busy-{way}")
        files.write_whole(uri, b"1")
        assert READERS[way](uri) == b"1"
    assert not refusals
