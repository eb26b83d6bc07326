"""Lets the time ranges of a video share its hash and its timestamps, each of which takes a pass over the whole file.

The worker that cuts the first range saves them among the temporary files of `annotate`, where all workers find them.
They last for one command, and do not name the video.
"""

import json
import zlib
from collections.abc import Callable
from dataclasses import asdict
from fractions import Fraction
from typing import Any

import numpy as np

from ...shared import files, video
from ...shared.config import digest
from ...shared.files import stamps
from ..sources import Entry

FOLDER = "video-cache"
"""The name of the cache's folder, beside the temporary folders of the batches."""


class VideoCache:
    """Hashes and probes a video, unless a worker has already done that for the same version of its file."""

    def __init__(self, entry: Entry, folder: str | None = None) -> None:
        """Asks storage for the file's current size and change time. Without a `folder`, nothing is cached."""
        self._entry = entry
        self._stamp = stamps.read(entry.uri) if folder else stamps.ABSENT
        self._folder = None if self._stamp in (stamps.ABSENT, stamps.UNREACHABLE) else folder

    def hash_content(self) -> str | None:
        return self._read_or_compute("sha256", self._entry.hash_content)

    def probe(self, *, caption: str, licence: str, **options: Any) -> video.Video:
        """Returns the result of `video.probe` with these arguments."""
        uri = self._entry.uri
        if self._folder is None:
            return video.probe(uri, caption=caption, licence=licence, **options)

        def probe_to_json() -> dict[str, Any]:
            probed = video.probe(uri, **options)
            steps = np.diff(probed.pts, prepend=0).tolist()  # unlike the timestamps, they compress to almost nothing
            return asdict(probed) | {"uri": "", "time_base": str(probed.time_base), "pts": steps}

        saved = self._read_or_compute(options, probe_to_json)
        times = {"time_base": Fraction(saved["time_base"]), "pts": np.cumsum(saved["pts"], dtype=np.int64)}
        return video.Video(**saved | times | {"uri": uri, "caption": caption, "licence": licence})

    def _read_or_compute(self, key: object, compute: Callable[[], Any]) -> Any:
        """Returns the JSON value that is cached for this video and `key`, or else computes and saves it."""
        if self._folder is None:
            return compute()

        uri = files.join(self._folder, digest([self._entry.uri, self._stamp, key]))
        try:
            return json.loads(zlib.decompress(files.read_bytes(uri)))
        except files.NotFound:
            value = compute()
        files.write_whole(uri, zlib.compress(json.dumps(value).encode()))
        return value
