"""Sends HTTP requests, and reads files at URLs: in ranges where the server allows it, else from a temporary copy.

A failure that concerns one URL (it is gone or forbidden, or its host does not exist) is a `NotFound`, so that a dead
link costs only its own row. Everything else is `Unavailable`, which the caller may retry.

Each request has its own connection, so none is shared with a forked process. Import this module late, because
`httpx2` is slow to import. Unlike `requests`, it sends the escapes of a URL as they are, which a signature may cover.
"""

import contextlib
import contextvars
import email.utils
import functools
import http.client
import logging
import re
import socket
import ssl
import tempfile
import time
import urllib.request
import weakref
from collections.abc import Iterator
from typing import Any
from urllib.parse import quote, unquote_to_bytes

import httpx2

from ..errors import InputError, NotFound
from ..process import heartbeat, system
from . import url_secrets

_TIMEOUT_SECONDS = 30.0
_TRANSIENT_STATUSES = (408, 425, 429)
"""HTTP statuses below 500 that ask for a retry."""
_LEGAL_PUNCTUATION = "%/:=&?~+!$,;'@()*[]"
"""What may stand in a URL's path and query. The library also leaves `|` unescaped, which some servers refuse."""
_LIBRARY_ERRORS = (httpx2.HTTPError, httpx2.InvalidURL)

# The library logs addresses with their signatures, so it is silenced while a thread sends one of our requests.
_is_sending = contextvars.ContextVar("is_sending", default=False)
for _logger in ("httpx2", "httpcore2.http11", "httpcore2.proxy"):
    logging.getLogger(_logger).addFilter(lambda _: not _is_sending.get())


class Refused(NotFound):
    """The server has answered that it does not hand out this file."""

    def __init__(self, message: str, status: int = 0) -> None:
        super().__init__(message)
        self.status = status


class Unavailable(OSError):
    """The server is busy, failing or unreachable, so the same request may succeed later."""

    def __init__(self, message: str, status: int = 0, retry_after_s: float = 0.0) -> None:
        super().__init__(message)
        self.status = status
        self.retry_after_s = retry_after_s


class _SystemTransport(httpx2.BaseTransport):
    """Connects with the system's proxies and certificate authorities, as Python's standard library does.

    The library's own choice would refuse every request if ALL_PROXY names a SOCKS proxy.
    """

    def handle_request(self, request: httpx2.Request) -> httpx2.Response:
        # Loading the authorities takes longer than most requests, so plain HTTP gets a context that trusts none.
        is_secure = request.url.scheme == "https"
        context = ssl.create_default_context() if is_secure else ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        without_reuse = httpx2.Limits(max_keepalive_connections=0)
        transport = httpx2.HTTPTransport(verify=context, proxy=_find_proxy(request.url), limits=without_reuse)
        return transport.handle_request(request)


def _find_proxy(url: httpx2.URL) -> str | None:
    proxy = urllib.request.getproxies().get(url.scheme)
    if not proxy or urllib.request.proxy_bypass(url.netloc.decode()):
        return None
    return proxy if "://" in proxy else f"http://{proxy}"


class File:
    """Gives random access to the file at an HTTP URL, through the `size` and `read_at` methods of a pyarrow file."""

    def __init__(self, address: str) -> None:
        """Requests one byte to learn the file's size. If the server cannot serve ranges, it downloads the file."""
        self._address = address
        self._copy = None
        with get(address, "bytes=0-0") as response:
            self._target = str(response.url)
            """The URL after redirects. Range requests go there, because a hub counts those for the original URL."""
            total = re.search(r"/(\d+)$", response.headers.get("Content-Range", ""))
            if response.status_code == 206 and total:
                self._size = int(total[1])
                return
            if response.status_code == 200:
                self._download(response)
                return
        with get(address) as response:  # it is empty, or the server does not know its size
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
        with get(self._address, f"bytes={offset}-{offset + length - 1}", target) as response:
            content_range = response.headers.get("Content-Range", "")
            if response.status_code != 206 or not re.fullmatch(rf"bytes {offset}-\d+/{self._size}", content_range):
                open_file.cache_clear()
                raise Unavailable("the server is unavailable (the file has changed there while it was read)")
            self._target = str(response.url)
            return b"".join(read_chunks(response))

    def _download(self, response: httpx2.Response) -> None:
        """Saves the whole response to a temporary file, for a server that cannot serve byte ranges."""
        self._copy = tempfile.TemporaryFile()  # noqa: SIM115 - lives as long as this object
        weakref.finalize(self, self._copy.close)
        self._copy.writelines(read_chunks(response))
        self._copy.flush()
        self._size = self._copy.tell()


@functools.lru_cache(maxsize=2)
def open_file(address: str) -> File:
    """Opens a URL. It is cached, because a video is opened several times in a row and should be downloaded once."""
    return File(address)


def read_chunks(response: httpx2.Response) -> Iterator[bytes]:
    """Yields the bytes of a response as they were sent, to which sizes and ranges refer, and reports progress."""
    try:
        for chunk in response.iter_raw():
            heartbeat.report_progress()
            yield chunk
    except httpx2.RemoteProtocolError:
        if "Content-Length" not in response.headers:
            raise

    missing = int(response.headers.get("Content-Length", 0)) - response.num_bytes_downloaded
    if missing > 0:
        raise Unavailable(f"the server is unavailable (the download ended {missing} bytes early)")


@contextlib.contextmanager
def get(address: str, byte_range: str | None = None, target: str = "") -> Iterator[httpx2.Response]:
    """Requests a file, and yields the response. Raises like `send`, and `Refused` if the file is gone or forbidden.

    Args:
        address: The URL, which may include a login. Only its own server gets that login.
        byte_range: The value of the `Range` header, or None for the whole file.
        target: The URL to which `address` has redirected before. If given, it is requested instead.
    """
    name = url_secrets.public(address)
    login, address = url_secrets.split_login(address)
    target = url_secrets.split_login(target)[1] if target else address
    user, _, password = login.partition(":")
    is_own_server = target.lower().split("/")[:3] == address.lower().split("/")[:3]
    auth = (unquote_to_bytes(user), unquote_to_bytes(password)) if login and is_own_server else None

    with send("GET", target, name, byte_range, auth=auth, timeout=_TIMEOUT_SECONDS) as response:
        status = response.status_code
        if status >= 300 and not (status == 416 and byte_range):  # 416 only says that the range is beyond the end
            answer = f"{status} {http.client.responses.get(status, 'Error')}"  # the server's words may quote a secret
            raise Refused(f"{name}: the server answers {answer}, expected a file", status)
        yield response


@contextlib.contextmanager
def send(method: str, url: str, name: str, byte_range: str | None = None, **options: Any) -> Iterator[httpx2.Response]:
    """Sends one request with the `options` of `httpx2`, and yields the response before its body is read.

    Messages call the URL `name`, and never quote the library's own, which contain its secrets.

    Raises:
        NotFound: If the URL is invalid, or if its host is unknown or has an invalid certificate.
        Unavailable: If the server is busy, failing or unreachable.
    """
    headers = {"User-Agent": "worldreel", "Accept-Encoding": "identity"} | ({"Range": byte_range} if byte_range else {})
    client = httpx2.Client(headers=headers, transport=_SystemTransport(), follow_redirects=True, trust_env=False)

    sending = _is_sending.set(True)
    try:
        parsed = httpx2.URL(url)
        escaped = parsed.copy_with(raw_path=quote(parsed.raw_path, _LEGAL_PUNCTUATION).encode())
        with client, client.stream(method, escaped, **options) as response:
            status = response.status_code
            if status >= 500 or status in _TRANSIENT_STATUSES:
                message = f"the server is unavailable (HTTP status {status})"
                raise Unavailable(message, status, _read_retry_after(response))
            yield response
    except InputError:  # of the caller's block
        raise
    except (*_LIBRARY_ERRORS, ValueError) as error:  # some invalid addresses cause a plain ValueError
        raise _explain(name, error) from None
    finally:
        _is_sending.reset(sending)


def _read_retry_after(response: httpx2.Response) -> float:
    """Returns the seconds that a busy server asks its clients to wait, or 0."""
    header = response.headers.get("Retry-After", "")
    if header.isdecimal():
        return float(header)
    try:
        return max(0.0, email.utils.parsedate_to_datetime(header).timestamp() - time.time())
    except ValueError, OverflowError:
        return 0.0


def _explain(name: str, error: Exception) -> NotFound | Unavailable:
    """Converts the error of a request to one whose message is free of secrets."""
    if isinstance(error, httpx2.TooManyRedirects):
        return NotFound(f"{name}: the server redirects in a circle, expected a file")
    is_bad_redirect = isinstance(error.__context__, httpx2.InvalidURL)
    if is_bad_redirect or isinstance(error, httpx2.InvalidURL | httpx2.UnsupportedProtocol | ValueError):
        return NotFound(f"{name}: not a valid address, expected a host, and a number as its port")

    # The library wraps the error of the socket several times.
    cause: BaseException = error
    while not isinstance(cause, OSError) and (wrapped := cause.__cause__ or cause.__context__):
        cause = wrapped
    if isinstance(cause, ssl.SSLCertVerificationError):
        return NotFound(f"{name}: its server's certificate is not valid ({cause.verify_message})")
    is_direct = isinstance(error, httpx2.ConnectError) and not _find_proxy(error.request.url)
    if is_direct and isinstance(cause, socket.gaierror) and cause.errno == socket.EAI_NONAME:
        return NotFound(f"{name}: there is no such host")
    return Unavailable(f"the server is unavailable ({getattr(cause, 'strerror', None) or type(error).__name__})")
