"""Resolves URIs, connects to buckets, and explains storage errors.

A URI is a local path, `file://`, `s3://bucket/key`, `gs://bucket/key`, or a URL (see `shared.files.web`). Keys are
never percent-decoded. Buckets are read and written by pyarrow, and configured by environment variables alone:

* s3: `AWS_ACCESS_KEY_ID`, `AWS_SECRET_ACCESS_KEY`, `AWS_SESSION_TOKEN`, `AWS_PROFILE` and the rest of the AWS chain;
  `AWS_REGION` or `AWS_DEFAULT_REGION`; `AWS_ENDPOINT_URL_S3` or `AWS_ENDPOINT_URL` for other S3-compatible servers;
  `AWS_S3_ADDRESSING_STYLE=virtual` for those that need the bucket in the host name; `AWS_CA_BUNDLE` for a private
  certificate.
* gs: `GOOGLE_APPLICATION_CREDENTIALS` and the rest of Google's chain; `STORAGE_EMULATOR_HOST` for an emulator
  (anonymous).
"""

import contextlib
import errno
import functools
import logging
import os
import re
import tempfile
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from datetime import timedelta
from typing import IO, TYPE_CHECKING, Any, NamedTuple, cast
from urllib.parse import unquote, urlsplit

from ..errors import InputError, NotFound, StorageError
from ..process import heartbeat
from . import url_secrets

if TYPE_CHECKING:
    from pyarrow.fs import FileInfo, FileSystem

log = logging.getLogger(__name__)


PATIENCE_SECONDS = 300.0
"""How long a busy or unreachable bucket is retried. S3 can answer "slow down" for minutes while it scales up."""
patience_seconds = PATIENCE_SECONDS
"""The retry time of this process. Workers of `annotate` have less, because the scheduler waits for them."""
BRIEF_SECONDS = 4.0
"""The retry time for disks, and for servers that have never answered, whose address may be wrong."""
FIRST_WAIT_SECONDS = 0.2
"""The wait after the first attempt. It doubles after each attempt, up to `MAX_WAIT_SECONDS`."""
MAX_WAIT_SECONDS = 20.0

_MAX_KEY_BYTES = 1024
"""The longest key in S3 and Google Cloud Storage. A server's refusal of a longer one looks like denied access."""
_PORTABLE_NAME_BYTES = 255
"""Every usual disk takes a path of this length."""
_QUOTED_CHARACTERS = 200
"""A message quotes this much of a path that is too long."""
_COARSE_NS = 2 * 10**9
"""The coarsest resolution of the modification times that buckets and disks store, in nanoseconds."""
_SILENCE_SECONDS = 20.0
"""How long an S3 request may transfer nothing. Large files travel in parts, so this need not grow with their size."""
_GOOGLE_TIMEOUT_SECONDS = 5.0  # per attempt; by default the client retries for 15 minutes

Uri = str | os.PathLike[str]


class Settings(NamedTuple):
    """How the environment configures a kind of storage. Equal settings share a connection."""

    scheme: str
    endpoint: str | None = None
    region: str | None = None
    addressing_style: str | None = None
    certificates: str | None = None
    account: tuple[str | None, ...] = ()
    """Names the credentials. pyarrow reads them itself, but a change must make a new connection."""


_TRANSIENT_ERRNOS = {errno.EAGAIN, errno.EINTR, errno.EIO, errno.ESTALE, errno.ETIMEDOUT, errno.ECONNRESET}
_NAME_ERRNOS = {errno.ENAMETOOLONG, errno.ELOOP, errno.EILSEQ}
"""Errors that say that a path cannot lead to any file."""
_NO_FILE_ERRNOS = {errno.ENXIO, errno.EINVAL}
"""Errors that say that a path leads to something that cannot be read as a file, such as a socket."""
_BUSY_WORDS = re.compile(r"SLOW_DOWN|THROTTLING|INTERNAL_FAILURE|HTTP status (5\d\d|429)|Status\(INTERNAL", re.I)
"""Matches errors in which a server asks the client to back off."""
_TRANSIENT_WORDS = re.compile(
    r"REQUEST_TIMEOUT|NETWORK_CONNECTION|UNAVAILABLE|curlCode|connection "
    r"reset|broken pipe|timed? ?out|DEADLINE_EXCEEDED"
    r"|Retry policy exhausted",
    re.I,
)
_answered: set[Settings] = set()
"""The servers that have answered this process."""
_DENIED_WORDS = re.compile(
    r"ACCESS_DENIED|HTTP status 40[13]|INVALID_ACCESS_KEY|SIGNATURE_DOES_NOT_MATCH|PERMISSION_DENIED|UNAUTHENTICATED",
    re.I,
)
_BAD_KEY_WORDS = re.compile(r"ExpiredToken|TokenRefreshRequired|INVALID_ACCESS_KEY_ID|InvalidToken")
_REFUSED_HEAD = re.compile(r"(ACCESS_DENIED|HTTP status 40[03]\)?) during HeadObject")
"""Matches the refusal of a HEAD request, which has no body that could say why."""
_WAITS_FOR_ACCESS = "WORLDREEL_WAITS_FOR_ACCESS"
"""The environment variable that turns on retries of "access denied". Data loader workers inherit it."""
_HURRY_FILE = "WORLDREEL_HURRY_FILE"
"""The environment variable that names a file which stays empty until the job is asked to stop."""
_POLL_SECONDS = 0.5
_REDIRECT_WORDS = re.compile(r"HTTP status 30[17]|PermanentRedirect|AuthorizationHeaderMalformed|bucket is located in")
_MISSING_WORDS = re.compile(r"NO_SUCH_BUCKET|NO_SUCH_KEY|RESOURCE_NOT_FOUND|HTTP status 404|does not exist", re.I)


def resolve(uri: Uri) -> "tuple[FileSystem, str]":
    """Returns the pyarrow file system of a URI, and the path within it.

    Raises InputError for schemes other than file, s3 and gs, and for a key in a bucket that contains `//`. Raises
    NotFound for a key that is too long.
    """
    scheme, path = split(uri)
    if is_web(uri):
        raise InputError(
            f"{os.fspath(uri)}: such an address can only be read, expected a local path, file://, s3:// or gs://"
        )
    if scheme != "file" and "//" in path:
        raise InputError(f"{os.fspath(uri)}: has an empty name between two slashes, which cannot be read: rename it")
    if scheme != "file":
        refuse_overlong_name(uri)
    return connect(scheme, os.getpid(), settings(scheme)), path


def refuse_overlong_name(uri: Uri) -> None:
    """Raises NotFound if a path is too long for its disk or bucket, as when a caption was taken for a file name."""
    scheme, path = split(uri)
    if scheme in ("s3", "gs") and len(os.fsencode(path.partition("/")[2])) > _MAX_KEY_BYTES:
        raise _make_overlong_error(os.fspath(uri))

    if scheme == "file" and len(os.fsencode(path)) > _PORTABLE_NAME_BYTES:
        try:
            os.lstat(path)
        except OSError as error:
            if error.errno == errno.ENAMETOOLONG:
                raise _make_overlong_error(path) from None


def _make_overlong_error(name: str) -> NotFound:
    quoted = name if len(name) <= _QUOTED_CHARACTERS else f"{name[:_QUOTED_CHARACTERS]}..."
    return NotFound(f"{quoted}: no file can have such a long name; check that this is a path, or shorten it")


def is_web(uri: Uri) -> bool:
    """True for http:// and https:// addresses."""
    return os.fspath(uri).startswith(("http://", "https://"))


def split(uri: Uri) -> tuple[str, str]:
    """Splits a URI into its scheme (file, s3, gs, http or https) and its path.

    A plain local path is made absolute, and its `~` is expanded. Raises InputError for any other scheme, or if the name
    of the bucket is missing.
    """
    text = os.fspath(uri)
    scheme, colon, rest = text.partition("://")
    if not colon:
        return "file", os.path.abspath(os.path.expanduser(text)).replace(os.sep, "/")  # as in URIs, also on Windows
    if scheme == "file":
        return "file", unquote(urlsplit(text).path)
    if is_web(text):
        return scheme, rest

    if scheme not in ("s3", "gs"):
        raise InputError(
            f"{url_secrets.public(text)}: expected a local path, file://, s3:// or gs://, or https:// for a video"
        )
    if not rest.strip("/"):
        raise InputError(f"{text}: names no bucket, expected an address such as s3://BUCKET/FOLDER")
    return scheme, rest.rstrip("/")


def stamp(size: int, changed_ns: int) -> str:
    """Builds a file's stamp: a string of its size and time of change, which is compared later to detect changes.

    If storage keeps times in whole seconds, a file that was just written can change again and keep its time. Its stamp
    then includes the current time, so that it equals no later stamp.
    """
    now_ns = time.time_ns()
    may_change_unseen = changed_ns % 10**9 == 0 and abs(now_ns - changed_ns) < _COARSE_NS
    return f"{size} {changed_ns} {now_ns}" if may_change_unseen else f"{size} {changed_ns}"


def stamp_of_object(info: "FileInfo") -> str:
    """Returns a bucket object's `stamp`. Its time is in whole seconds, because only listings report milliseconds."""
    return stamp(info.size, (info.mtime_ns or 0) // 10**9 * 10**9)


def settings(scheme: str) -> Settings:
    """Reads the environment variables that configure S3 or Google Cloud Storage."""
    environment = os.environ.get
    if scheme == "s3":
        return Settings(
            scheme,
            endpoint=environment("AWS_ENDPOINT_URL_S3") or environment("AWS_ENDPOINT_URL"),
            region=environment("AWS_REGION") or environment("AWS_DEFAULT_REGION"),
            addressing_style=environment("AWS_S3_ADDRESSING_STYLE"),
            certificates=environment("AWS_CA_BUNDLE"),
            account=(environment("AWS_ACCESS_KEY_ID"), environment("AWS_PROFILE")),
        )
    if scheme == "gs":
        account = (environment("GOOGLE_APPLICATION_CREDENTIALS"),)
        return Settings(scheme, endpoint=environment("STORAGE_EMULATOR_HOST"), account=account)
    return Settings(scheme)


@functools.lru_cache(maxsize=16)
def connect(scheme: str, pid: int, settings: Settings) -> "FileSystem":
    """Creates and caches the pyarrow file system for local files, S3 or Google Cloud Storage.

    `settings` holds the values of the storage's environment variables. `pid` is only a cache key: each process needs
    its own connection pool, because pools do not survive a fork.
    """
    from pyarrow import fs  # imported late: it takes 0.2 s, which commands without files do not need

    if scheme == "file":
        return fs.LocalFileSystem()

    server = settings.endpoint or ""
    endpoint = urlsplit(server if "://" in server else f"http://{server}")
    if scheme == "gs":
        from .google_storage import GoogleStorage

        timeout = timedelta(seconds=_GOOGLE_TIMEOUT_SECONDS)
        emulator = {}
        if server:
            emulator = {"anonymous": True, "scheme": endpoint.scheme, "endpoint_override": endpoint.netloc}
        return cast("FileSystem", GoogleStorage(retry_time_limit=timeout, **emulator))

    options: dict[str, Any] = {
        "allow_delayed_open": True,  # small objects in one request
        "retry_strategy": fs.AwsDefaultS3RetryStrategy(max_attempts=2),  # `retry` repeats whole operations
        "request_timeout": _SILENCE_SECONDS,
        "force_virtual_addressing": settings.addressing_style == "virtual",
        "region": settings.region or ("us-east-1" if server else None),  # without a region, pyarrow asks Amazon
    }
    if settings.certificates:
        certificates = os.path.expanduser(settings.certificates)
        if not os.path.isfile(certificates):
            raise StorageError(
                f"{certificates}: no such file, but AWS_CA_BUNDLE names it; correct or unset that variable"
            )
        options["tls_ca_file_path"] = certificates
    if server:
        options |= {"endpoint_override": str(endpoint.netloc) + endpoint.path.rstrip("/"), "scheme": endpoint.scheme}
    return cast("FileSystem", _S3(options))


class _S3:
    """An S3 file system that sends each call to the region of its bucket.

    pyarrow's own file system has a single region, and follows no redirect.
    """

    def __init__(self, options: dict[str, Any]) -> None:
        from pyarrow import fs

        self._in_region = functools.cache(lambda region: fs.S3FileSystem(**options | {"region": region}))
        self._regions = defaultdict[str, str | None](lambda: options["region"])

    def __getattr__(self, method: str) -> Callable[..., Any]:
        return functools.partial(self._call, method)

    def _call(self, method: str, target: Any, *arguments: Any, **named: Any) -> Any:
        bucket = getattr(target, "base_dir", target).partition("/")[0]  # a selector, or a path
        return getattr(self._in_region(self._regions[bucket]), method)(target, *arguments, **named)

    def get_file_info(self, target: Any) -> Any:
        """Returns pyarrow's information about a path, also for credentials that may only access `folder/*`.

        Such credentials cannot send a HEAD request for the folder itself, so the folder is listed instead.
        """
        from pyarrow import fs

        try:
            return self._call("get_file_info", target)
        except OSError as error:
            if not (isinstance(target, str) and _REFUSED_HEAD.search(str(error))):
                raise
            if self.list(target):
                return fs.FileInfo(target, fs.FileType.Directory)
            if self._may_be_denied_file(target):
                raise
        return fs.FileInfo(target, fs.FileType.NotFound)

    def list(self, path: str) -> "Sequence[FileInfo]":
        from pyarrow import fs

        return self._call("get_file_info", fs.FileSelector(path, allow_not_found=True))

    def _may_be_denied_file(self, path: str) -> bool:
        """Tells whether S3's "access denied" for `path` may mean that a file exists there but cannot be read.

        Credentials that are limited to `path/*` get the same error for a folder that does not exist yet. Raises OSError
        if the credentials cannot read below `path` either.
        """
        self._call("get_file_info", f"{path}/any")  # raises if the key may read nothing there

        # Look for the file in its parent folder. If that is denied too, the credentials seem limited to `path/*`.
        try:
            return any(info.path == path and info.is_file for info in self.list(path.rpartition("/")[0]))
        except OSError as error:
            return "ACCESS_DENIED" not in str(error)

    def find_region(self, bucket: str) -> None:
        """Finds a bucket's region, and uses it for later calls.

        S3 names it when it redirects a request for the bucket.
        """
        try:
            self.get_file_info(bucket)
        except OSError as error:
            if match := re.search(r"bucket is located in '([\w-]+)'", str(error)):
                self._regions[bucket] = match[1]


def retry[T](uri: Uri, verb: str, action: Callable[[], T]) -> T:
    """Runs a storage operation, and retries transient errors with exponential back-off.

    A lasting OSError is raised as `explain` converts it. `verb`, such as "read", is used in the message.
    """
    import tenacity

    from . import retries

    scheme, path = split(uri)
    host = path.partition("/")[0]
    server = Settings("http", endpoint=host) if is_web(uri) else settings(scheme)
    has_warned = False

    def find_patience(state: tenacity.RetryCallState) -> float:
        seconds = _retry_seconds(server, retries.last_error(state))
        return min(seconds, BRIEF_SECONDS) if _is_hurried() else seconds

    def prepare_retry(state: tenacity.RetryCallState) -> None:
        nonlocal has_warned
        error = retries.last_error(state)
        if scheme == "s3" and _REDIRECT_WORDS.search(str(error)):
            cast(_S3, resolve(uri)[0]).find_region(host)
        if retries.elapsed(state) > BRIEF_SECONDS and not has_warned:
            has_warned = True
            log.warning(f"{explain(uri, verb, error)}; trying again for {find_patience(state) / 60:.0f} min")

    retrying = tenacity.Retrying(
        retry=tenacity.retry_if_exception_type(OSError),
        stop=lambda state: retries.elapsed(state) >= find_patience(state),
        wait=lambda state: retries.choose_wait(state, FIRST_WAIT_SECONDS, MAX_WAIT_SECONDS, find_patience(state)),
        before_sleep=prepare_retry,
        sleep=_sleep,
        reraise=True,
    )
    with explain_errors(uri, verb):
        result = retrying(action)
    _answered.add(server)
    return result


@contextlib.contextmanager
def waiting_for_access() -> Iterator[None]:
    """Makes "access denied" errors of buckets count as transient within the block, so that they are retried.

    Use it once the credentials are known to work.
    """
    os.environ[_WAITS_FOR_ACCESS] = "1"
    try:
        yield
    finally:
        os.environ.pop(_WAITS_FOR_ACCESS, None)


@contextlib.contextmanager
def short_retries_after(stop: threading.Event) -> Iterator[None]:
    """Limits the retries of storage operations to `BRIEF_SECONDS` once `stop` is set, so that the job can exit quickly.

    A cluster kills a job soon after asking it to stop. The limit also applies to subprocesses that are started inside
    the `with` block.
    """
    has_ended = threading.Event()

    def watch(file: IO[bytes]) -> None:
        while not has_ended.wait(_POLL_SECONDS):
            if stop.is_set():
                file.write(b"stop")
                return

    # Subprocesses learn of the stop through this file.
    with tempfile.NamedTemporaryFile(buffering=0, prefix="worldreel-hurry-") as file:
        watcher = threading.Thread(target=watch, args=(file,), daemon=True)
        watcher.start()
        os.environ[_HURRY_FILE] = file.name
        try:
            yield
        finally:
            os.environ.pop(_HURRY_FILE, None)
            has_ended.set()
            watcher.join()


def _is_hurried() -> bool:
    """Tells whether the job has been asked to stop, so that retries must be short. See `short_retries_after`."""
    try:
        return os.path.getsize(os.environ.get(_HURRY_FILE, "")) > 0
    except OSError:
        return False


def _sleep(seconds: float) -> None:
    """Sleeps between two attempts of a storage operation, and wakes up early if the job is asked to stop."""
    while seconds > 0:
        nap = min(seconds, _POLL_SECONDS) if _HURRY_FILE in os.environ else seconds
        time.sleep(nap)
        seconds = 0.0 if _is_hurried() else seconds - nap


def _retry_seconds(server: Settings, error: OSError) -> float:
    """Decides for how many seconds a storage operation that fails with this error is retried; 0 means not at all."""
    if isinstance(error, FileNotFoundError):
        return 0.0

    is_remote = server.scheme != "file"
    refusals = (_DENIED_WORDS, _BAD_KEY_WORDS, _REFUSED_HEAD)
    if is_remote and _WAITS_FOR_ACCESS in os.environ and any(words.search(str(error)) for words in refusals):
        return patience_seconds
    if isinstance(error, PermissionError):
        return 0.0

    if is_remote and _BUSY_WORDS.search(str(error)):
        return patience_seconds
    if error.errno in _TRANSIENT_ERRNOS or _TRANSIENT_WORDS.search(str(error)) or _REDIRECT_WORDS.search(str(error)):
        has_answered_before = is_remote and server in _answered
        return patience_seconds if has_answered_before else min(BRIEF_SECONDS, patience_seconds)
    return 0.0


@contextlib.contextmanager
def explain_errors(uri: Uri, verb: str) -> Iterator[None]:
    """Converts an OSError in the block to an `InputError` or a `StorageError` with a one-sentence message.

    Meanwhile, the process's heartbeat reports that it is waiting for storage.
    """
    was_waiting = heartbeat.signs[heartbeat.WAITS]
    heartbeat.signs[heartbeat.WAITS] = 1
    try:
        yield
    except OSError as error:
        raise explain(uri, verb, error) from None
    finally:
        heartbeat.signs[heartbeat.WAITS] = was_waiting


def explain(uri: Uri, verb: str, error: OSError) -> InputError | StorageError:
    """Converts an OSError of a disk or a bucket to a `StorageError`, unless waiting cannot help to read this path.

    That is an `InputError`, and a `NotFound` if the path leads to no file.

    The message names the URI without its secrets and says what went wrong. `verb` is the operation, such as "read".
    Finding the cause may take further requests to the bucket.
    """
    name = url_secrets.public(os.fspath(uri))
    text = " ".join(url_secrets.redact(str(error)).split())
    if split(uri)[0] == "s3" and "HTTP status 400" in text and verb != "write" and _is_too_long_for_server(name):
        return _make_overlong_error(name)
    if split(uri)[0] == "s3" and (_BAD_KEY_WORDS.search(text) or _REFUSED_HEAD.search(text)):
        return StorageError(f"{name}: no permission to {verb} it (check permissions, and whether the key has expired)")

    is_missing = isinstance(error, FileNotFoundError) or (
        _MISSING_WORDS.search(text) and not _DENIED_WORDS.search(text)
    )
    if split(uri)[0] in ("s3", "gs") and is_missing:
        # Unlike a missing file, a missing bucket says nothing about the data. It may be back when it is looked up.
        if "NO_SUCH_BUCKET" in text or _look_up_bucket(name) == "NotFound":
            return StorageError(f"{name}: there is no such bucket")
        return NotFound(f"{name}: no such file or folder")
    if isinstance(error, FileNotFoundError | NotADirectoryError | IsADirectoryError) and verb != "write":
        return NotFound(f"{name}: no such file or folder")

    if isinstance(error, PermissionError) or error.errno == errno.EROFS or _DENIED_WORDS.search(text):
        return StorageError(f"{name}: no permission to {verb} it (check permissions or credentials)")
    reason = error.strerror if error.errno and error.strerror and len(error.strerror) < 80 else text
    message = f"{name}: cannot {verb} it: {reason}"
    if verb != "write" and error.errno in _NAME_ERRNOS:
        return NotFound(f"{message}; correct the path")
    if verb != "write" and error.errno in _NO_FILE_ERRNOS:
        return InputError(f"{message}, expected an ordinary file")
    return StorageError(message)


def _is_too_long_for_server(uri: str) -> bool:
    """Whether a bad request is due to a name that MinIO cannot store. An expired key gives the same status."""
    has_long_name = any(len(os.fsencode(name)) > _PORTABLE_NAME_BYTES for name in uri.split("/"))
    return has_long_name and _look_up_bucket(uri) == "Directory"


def _look_up_bucket(uri: str) -> str | None:
    """Returns `Directory` if a file's bucket exists, `NotFound` if it does not, and None if the server does not say."""
    filesystem, path = resolve(uri)
    try:
        return filesystem.get_file_info(path.partition("/")[0]).type.name
    except OSError:
        return None
