"""Files on web servers: redirects, logins, `Retry-After`, and errors that keep secrets."""

import base64
import logging
import shutil
import socket
import ssl
import subprocess
import threading
import traceback
from collections.abc import Iterator
from http.server import ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.support import retry_clock
from tests.support.servers.http_handler import Handler
from worldreel.shared import files
from worldreel.shared.files import buckets, web

DATA = bytes(range(100))


class Hub(Handler):
    """Imitates a model hub: it redirects `/file` to a signed URL, serves byte ranges there, and can answer 429."""

    def do_GET(self) -> None:
        self.server.asked.append(self.path)
        self.server.logins.append(self.headers.get("Authorization"))
        if self.server.busy:
            self.server.busy -= 1
            self.send(429, b"", {"Retry-After": self.server.retry_after})
        elif self.path.startswith("/file"):
            self.send(302, b"", {"Location": self.server.signed})
        elif self.server.signed.endswith(self.path):
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            self.send(206, DATA[first : last + 1], {"Content-Range": f"bytes {first}-{last}/{len(DATA)}"})
        else:
            self.send(403, b"", {})


@pytest.fixture
def hub() -> Iterator[ThreadingHTTPServer]:
    """Runs a local HTTP server that redirects to a signed URL, and logs the paths and logins of all requests."""
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        server.asked = []
        server.busy = 0
        server.retry_after = "60"
        server.signed = "/blob?signature=a%2Fb"
        server.logins = []
        server.url = f"http://127.0.0.1:{server.server_port}/file"
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        yield server
        server.shutdown()
    web.open_file.cache_clear()


def test_a_redirect_is_followed_once_and_again_when_it_expires(hub) -> None:
    file = web.File(hub.url)
    assert [file.read_at(2, offset) for offset in (10, 20)] == [DATA[10:12], DATA[20:22]]
    assert hub.asked.count("/file") == 1
    hub.signed = "/blob?signature=renewed"
    assert [file.read_at(2, offset) for offset in (30, 40)] == [DATA[30:32], DATA[40:42]]
    assert hub.asked.count("/file") == 2


def test_the_escapes_of_an_address_are_sent_as_they_are(hub) -> None:
    hub.signed = "/blob%2d%7E[1]?signature=a%2fb%7E"

    web.File(f"{hub.url}?signature=%2f%7E")

    assert hub.asked == ["/file?signature=%2f%7E", hub.signed]


def test_characters_that_strict_servers_refuse_are_escaped(hub) -> None:
    web.File(f"{hub.url}?name=a|b^{{c}}%2f")

    assert hub.asked[0] == "/file?name=a%7Cb%5E%7Bc%7D%2f"


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_login_follows_a_redirect_only_to_its_own_server(
    hub, host: str, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    (tmp_path / "netrc").write_text("default login me password for-another-program")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    hub.signed = f"http://{host}:{hub.server_port}/blob"
    assert web.File(hub.url.replace("//", "//me:p%40ss@")).read_at(2, 10) == DATA[10:12]
    login = f"Basic {base64.b64encode(b'me:p@ss').decode()}"
    assert hub.logins == [login, *[login if host == "127.0.0.1" else None] * 2]


def test_only_the_proxy_for_http_is_used_and_only_for_hosts_that_need_it(hub, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("all_proxy", "socks5://127.0.0.1:9")
    monkeypatch.setenv("http_proxy", "")
    monkeypatch.setenv("no_proxy", "localhost")
    assert web.File(hub.url).size() == len(DATA)

    monkeypatch.setenv("http_proxy", hub.url.removesuffix("/file"))
    hub.signed = "http://127.0.0.1:9/blob"
    assert web.File(hub.url.replace("127.0.0.1", "localhost")).size() == len(DATA)
    assert hub.asked[-2:] == ["/file", hub.signed]  # a proxy is asked for the whole URL


@pytest.mark.skipif(not shutil.which("openssl"), reason="needs openssl to make a certificate")
def test_a_certificate_is_valid_only_if_the_system_trusts_it(
    hub, monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    options = "-x509 -newkey rsa:2048 -nodes -keyout key -out own.pem -subj /CN=own -addext subjectAltName=IP:127.0.0.1"
    for command in (f"req {options}", "rehash ."):
        subprocess.run(["openssl", *command.split()], cwd=tmp_path, check=True, capture_output=True)
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(tmp_path / "own.pem", tmp_path / "key")
    hub.get_request = lambda: (context.wrap_socket(hub.socket.accept()[0], server_side=True), ("127.0.0.1", 0))
    url = hub.url.replace("http:", "https:")

    with pytest.raises(files.NotFound, match="certificate is not valid"):
        web.File(url)

    monkeypatch.setenv("SSL_CERT_DIR", str(tmp_path))
    assert web.File(url).size() == len(DATA)
    with pytest.raises(files.NotFound, match="certificate is not valid"):
        web.File(url.replace("127.0.0.1", "localhost"))


@pytest.mark.parametrize(("header", "seconds"), [("60", 60), ("soon", 0), ("Sun, 06 Nov 1994 08:49:37 GMT", 0)])
def test_http_client_waits_for_retry_after_before_its_next_request(
    hub, monkeypatch: pytest.MonkeyPatch, header: str, seconds: int
) -> None:
    waits = retry_clock.install(monkeypatch)
    monkeypatch.setattr(buckets, "patience_seconds", buckets.PATIENCE_SECONDS)
    hub.busy = 1
    hub.retry_after = header

    assert files.size(hub.url) == len(DATA)
    assert sum(waits) == pytest.approx(seconds, abs=1)
    assert hub.asked == ["/file", "/file", hub.signed]


@pytest.mark.parametrize(
    ("target", "kind", "words"),
    [
        ("/file?signature=SECRET", files.NotFound, "redirects in a circle"),
        ("http://127.0.0.1:port/?signature=SECRET", files.NotFound, "not a valid address"),
        ("ftp://127.0.0.1/?signature=SECRET", files.NotFound, "not a valid address"),
        ("http://127.0.0.1:{closed}/?signature=SECRET", files.StorageError, "Connection refused"),
    ],
)
def test_failed_request_shows_no_secret_in_its_error_or_the_log(
    hub, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, target: str, kind: type, words: str
) -> None:
    monkeypatch.setattr(buckets, "patience_seconds", 0.0)
    caplog.set_level(logging.DEBUG)
    address = f"{hub.url.replace('//', '//me:SECRET@')}?signature=SECRET"

    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        hub.signed = target.format(closed=closed.getsockname()[1])
        with pytest.raises(kind, match=words) as failure:
            files.size(address)

    assert "SECRET" not in "".join(traceback.format_exception(failure.value)) + caplog.text
