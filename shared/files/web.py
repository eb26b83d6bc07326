"""Reads files at http:// and https:// URLs: in ranges where the server allows it, else from a temporary copy.

A failure that concerns one URL (it is gone or forbidden, or its host does not exist) is a `NotFound`, so that a dead
link costs only its own row. Everything else is an OSError that `buckets.retry` retries.
"""

import base64
import contextlib
import email.utils
import errno
import functools
import http.client
import re
import socket
import ssl
import tempfile
import time
import urllib.error
import urllib.request
import weakref
from collections.abc import Iterator
from urllib.parse import quote, unquote_to_bytes

from ..errors import NotFound
from ..process import heartbeat, system
from . import url_secrets

_TIMEOUT_SECONDS = 30.0
_CHUNK_BYTES = 1 << 20
_TRANSIENT_STATUSES = (408, 425, 429)
"""HTTP statuses below 500 that ask for a retry."""
_pauses: dict[str, tuple[float, int]] = {}
"""Maps each host that sent `Retry-After` to the time at which requests may resume, and to its HTTP status."""


class File:
    """Gives random access to the file at an HTTP URL, through the `size` and `read_at` methods of a pyarrow file."""

    def __init__(self, address: str) -> None:
        """Requests one byte to learn the file's size. If the server cannot serve ranges, it downloads the file."""
        self._address = address
        self._copy = None
        with request(address, "bytes=0-0") as response:
            self._target = response.url
            """The URL after redirects. Range requests go there, because a hub counts those for the original URL."""
            if response.status == 206 and (total := re.search(r"/(\d+)$", response.headers.get("Content-Range", ""))):
                self._size = int(total[1])
                return
            if response.status == 200:
                self._download(response)
                return
        with request(address, None) as response:  # it is empty, or the server does not know its size
            self._download(response)

    def size(self) -> int:
        return self._size

    def read_at(self, length: int, offset: int) -> bytes:
        """Reads `length` bytes at `offset` with HTTP range requests, or from the downloaded copy if there is one."""
        if self._copy is not None:
            return system.read_at(self._copy.fileno(), length, offset)
        try:
            data = self._read_range(self._target, length, offset)
        except NotFound:
            if self._target == self._address:
                raise
            data = self._read_range(self._address, length, offset)  # the signature of the target may have expired

        if 0 < len(data) < length:  # some servers send less than the range that was asked for
            return data + self.read_at(length - len(data), offset + len(data))
        return data

    def _read_range(self, target: str, length: int, offset: int) -> bytes:
        """Fetches a byte range from the URL `target` in one HTTP request.

        Raises OSError if the response does not start at `offset`, or shows that the file's size has changed.
        """
        with request(self._address, f"bytes={offset}-{offset + length - 1}", target) as response:
            content_range = response.headers.get("Content-Range", "")
            if response.status != 206 or not re.fullmatch(rf"bytes {offset}-\d+/{self._size}", content_range):
                open_file.cache_clear()
                raise OSError("the file has changed on the server while it was read")
            self._target = response.url
            return response.read()

    def _download(self, response: http.client.HTTPResponse) -> None:
        """Saves the whole response to a temporary file, for a server that cannot serve byte ranges."""
        self._copy = tempfile.TemporaryFile()  # noqa: SIM115 - lives as long as this object
        weakref.finalize(self, self._copy.close)
        while chunk := response.read(_CHUNK_BYTES):
            self._copy.write(chunk)
            heartbeat.report_progress()
        if response.length:
            raise http.client.IncompleteRead(b"", response.length)
        self._copy.flush()
        self._size = self._copy.tell()


@functools.lru_cache(maxsize=2)
def open_file(address: str) -> File:
    """Opens a URL. It is cached, because a video is opened several times in a row and should be downloaded once."""
    return File(address)


def parse_retry_after(header: str) -> float:
    """Converts a `Retry-After` header, which is a number or a date, to the seconds to wait; 0 if it is invalid."""
    if header.strip().isdecimal():
        return float(header)
    try:
        return max(0.0, email.utils.parsedate_to_datetime(header).timestamp() - time.time())
    except (ValueError, OverflowError):
        return 0.0


def _check_pause(host: str) -> None:
    """Raises OSError until a host's `Retry-After` time has passed, so that retries send it no requests."""
    until, status = _pauses.get(host, (0.0, 0))
    if (left_s := until - time.monotonic()) > 0:
        raise OSError(f"the server is unavailable (HTTP status {status}) and asks to wait {left_s:.0f} s more")


class _BasicAuthHandler(urllib.request.BaseHandler):
    """Adds HTTP basic authentication to the requests for one server, but not to redirects to other servers."""

    def __init__(self, login: str, server: str) -> None:
        self._login = login if ":" in login else f"{login}:"
        self._server = server

    def http_request(self, outgoing: urllib.request.Request) -> urllib.request.Request:
        if f"{outgoing.full_url}/".startswith(f"{self._server}/"):
            encoded = base64.b64encode(unquote_to_bytes(self._login)).decode()
            outgoing.add_unredirected_header("Authorization", f"Basic {encoded}")
        return outgoing

    https_request = http_request


@contextlib.contextmanager
def request(address: str, byte_range: str | None, target: str = "") -> Iterator[http.client.HTTPResponse]:
    """Sends an HTTP GET request, and yields the response. Error messages never contain the URL's secrets.

    Args:
        address: The URL, which may include a login.
        byte_range: The value of the `Range` header, or None for the whole file.
        target: The URL to which `address` has redirected before. If given, it is requested instead.

    Raises:
        NotFound: If this URL is invalid, gone or forbidden, or if its host is unknown or has an invalid certificate.
        OSError: If the server is unavailable, so that the request may be retried.
    """
    headers = {"User-Agent": "worldreel"} | ({"Range": byte_range} if byte_range else {})
    name = url_secrets.public(address)
    login, address = url_secrets.split_login(address)
    target = target or address
    server = "/".join(address.split("/")[:3])
    send = urllib.request.build_opener(_BasicAuthHandler(login, server)).open if login else urllib.request.urlopen
    host = target.split("/")[2]
    _check_pause(host)

    try:
        outgoing = urllib.request.Request(quote(target, safe="%/:=&?~#+!$,;'@()*[]"), headers=headers)
        try:
            response = send(outgoing, timeout=_TIMEOUT_SECONDS)
        except urllib.error.HTTPError as error:
            if error.code != 416 or not byte_range:  # 416 only says that the range is beyond the end
                raise
            response = error
        with response:
            yield response  # pyright: ignore[reportReturnType]
    except urllib.error.HTTPError as error:
        error.close()
        if error.code >= 500 or error.code in _TRANSIENT_STATUSES:
            if header := error.headers.get("Retry-After"):
                _pauses[host] = time.monotonic() + parse_retry_after(header), error.code
            raise OSError(f"the server is unavailable (HTTP status {error.code})") from None
        # the error's own message may quote a secret
        answer = f"{error.code} {http.client.responses.get(error.code, 'Error')}"
        raise NotFound(f"{name}: the server answers {answer}, expected a file") from None
    except http.client.InvalidURL:
        raise NotFound(f"{name}: not a valid address, expected a host, and a number as its port") from None
    except (OSError, http.client.HTTPException) as error:
        cause = error.reason if isinstance(error, urllib.error.URLError) else error
        if isinstance(cause, ssl.SSLCertVerificationError):
            raise NotFound(f"{name}: its server's certificate is not valid ({cause.verify_message})") from None
        if isinstance(cause, str) or (isinstance(cause, socket.gaierror) and cause.errno == socket.EAI_NONAME):
            raise NotFound(f"{name}: there is no such host") from None
        if getattr(cause, "errno", None) == errno.ENOSPC:  # the local disk has no room for the download
            raise
        raise OSError(f"the server is unavailable ({cause})") from None
