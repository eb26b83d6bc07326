"""Makes pyarrow's client for Google Cloud Storage raise an OSError for every failed request, so that it is retried."""

import errno
from typing import Any

from pyarrow import NativeFile, fs


class GoogleStorage:
    """Wraps `pyarrow.fs.GcsFileSystem` so that it raises an OSError where pyarrow would hide a failed request."""

    def __init__(self, **options: Any) -> None:
        self._filesystem = fs.GcsFileSystem(**options)

    def __getattr__(self, name: str) -> Any:
        return getattr(self._filesystem, name)

    def open_input_file(self, path: str) -> NativeFile:
        """Opens a Google Cloud Storage object for range reads. Raises OSError if its download does not start."""
        file = self._filesystem.open_input_file(path)

        # The first use of a file starts a download. If that fails, pyarrow drops the cause and calls the file closed.
        if file.closed:
            raise OSError(errno.EIO, "Google Cloud Storage did not start the download")
        return file

    def get_file_info(self, target: str | fs.FileSelector) -> Any:
        """Returns pyarrow's information about a path or a selector, and double-checks a path that seems missing."""
        info = self._filesystem.get_file_info(target)
        if not isinstance(target, str) or info.type != fs.FileType.NotFound or "/" not in target:
            return info

        # pyarrow looks for a folder by listing it, and calls the folder missing if that request fails.
        try:
            children = self._filesystem.get_file_info(fs.FileSelector(target, allow_not_found=True))
        except PermissionError:
            return self._filesystem.get_file_info(target)  # raises too, unless only listings are denied
        return fs.FileInfo(target, fs.FileType.Directory) if children else info
