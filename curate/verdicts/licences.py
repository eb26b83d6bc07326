"""Which licences are known to allow commercial use. Unknown ones count as not allowing it."""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase

from ...shared import tables
from ..config import Licences

COMMERCIAL = (
    "apache-2.0",
    "apache 2.0",
    "mit",
    "bsd*",
    "isc",
    "cc0*",
    "cc-by-[0-9]*",
    "cc by [0-9]*",
    "cc-by",
    "cc by",
    "cc-by-sa*",
    "cc by-sa*",
    "unlicense",
    "public domain",
    "public-domain",
    "own",
    "pexels*",
    "pixabay*",
)
"""Globs for lower-case names. `own` is for the user's own footage."""
_NON_COMMERCIAL = re.compile(r"\bnc\b|non[- ]?commercial")
"""Finds a restriction behind a name that matches a glob, as in `BSD-3-Clause, non-commercial use only`."""
NO_LICENCE = "licences: no licence is given for the video"


def refusal(config: Licences, video_licence: str | None, model_licences: Iterable[str]) -> str:
    """Returns why the licence filter drops a clip, or an empty string if the clip passes.

    `model_licences` are those of the models that labeled the clip. They matter only for commercial use.
    """
    if config.allowed is not None and not _is_allowed(video_licence or "", config.allowed):
        return f"licences: {video_licence} of the pixels is not among those allowed" if video_licence else NO_LICENCE
    if not config.commercial_ok:
        return ""

    if not video_licence:
        return NO_LICENCE
    if not _allows_commercial_use(video_licence):
        return f"licences: {video_licence} of the pixels is not known to allow commercial use"
    for licence in model_licences:
        if not _allows_commercial_use(licence):
            return f"licences: {licence} of an annotator is not known to allow commercial use"
    return ""


def _is_allowed(licence: str, allowed: Iterable[str]) -> bool:
    """Returns whether the user's globs match every licence in a text such as `MIT AND CC0`, or the whole text."""
    globs = [glob.lower() for glob in allowed]
    combinations = [glob for glob in globs if " and " in glob]
    if _matches(licence.strip().lower(), combinations):
        return True
    return all(_matches(name, globs) for name in _split_licences(licence))


def _allows_commercial_use(licence: str) -> bool:
    return all(_matches(name, COMMERCIAL) and not _NON_COMMERCIAL.search(name) for name in _split_licences(licence))


def _split_licences(licence: str) -> list[str]:
    """Returns the lower-case names in a text such as `MIT AND CC0-1.0`. Older datasets store them as a Python list."""
    names = tables.parse_list(licence) or licence.split(" AND ")
    return [str(name).strip().lower() for name in names]


def _matches(name: str, globs: Iterable[str]) -> bool:
    return any(fnmatchcase(name, glob) for glob in globs)
