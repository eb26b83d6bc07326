"""Servers that count requests: redirects, and `Retry-After`."""

import base64
import email.utils
import threading
import time
from collections.abc import Iterator
from http.server import ThreadingHTTPServer
from types import SimpleNamespace

import pytest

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
            self.send(429, b"", {"Retry-After": "60"})
        elif self.path == "/file":
            self.send(302, b"", {"Location": self.server.signed})
        elif self.server.signed.endswith(self.path):
            first, last = map(int, self.headers["Range"].removeprefix("bytes=").split("-"))
            self.send(206, DATA[first : last + 1], {"Content-Range": f"bytes {first}-{last}/{len(DATA)}"})
        else:
            self.send(403, b"", {})


@pytest.fixture
def hub(monkeypatch: pytest.MonkeyPatch) -> Iterator[ThreadingHTTPServer]:
    """Runs a local HTTP server that redirects to a signed URL, and logs the paths and logins of all requests."""
    monkeypatch.setattr(web, "_pauses", {})
    with ThreadingHTTPServer(("127.0.0.1", 0), Hub) as server:
        server.asked = []
        server.busy = 0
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


@pytest.mark.parametrize("host", ["127.0.0.1", "localhost"])
def test_a_login_follows_a_redirect_only_to_its_own_server(hub, host: str) -> None:
    hub.signed = f"http://{host}:{hub.server_port}/blob"
    assert web.File(hub.url.replace("//", "//me:p%40ss@")).read_at(2, 10) == DATA[10:12]
    login = f"Basic {base64.b64encode(b'me:p@ss').decode()}"
    assert hub.logins == [login, *[login if host == "127.0.0.1" else None] * 2]


def test_http_client_waits_for_retry_after_before_its_next_request(hub, monkeypatch: pytest.MonkeyPatch) -> None:
    slept: list[float] = []
    for module in (web, buckets):
        monkeypatch.setattr(module, "time", SimpleNamespace(sleep=slept.append, monotonic=lambda: sum(slept)))
    monkeypatch.setattr(buckets, "patience_seconds", buckets.PATIENCE_SECONDS)
    hub.busy = 1

    assert files.size(hub.url) == len(DATA)
    assert 60 <= sum(slept) <= 90
    assert hub.asked == ["/file", "/file", hub.signed]


def test_retry_after_is_seconds_or_a_date() -> None:
    in_an_hour = email.utils.formatdate(time.time() + 3600, usegmt=True)
    assert web.parse_retry_after(in_an_hour) == pytest.approx(3600, abs=600)
    assert [web.parse_retry_after(text) for text in ("7", "", "soon", "Sun, 06 Nov 1994 08:49:37 GMT")] == [7, 0, 0, 0]
