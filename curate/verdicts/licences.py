"""Which licences are known to allow commercial use. Unknown ones count as not allowing it."""

import re
from collections.abc import Iterable
from fnmatch import fnmatchcase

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
"""Finds a restriction behind a name that matches a glob, as in `CC-BY-4.0 AND CC-BY-NC-4.0`."""


def refusal(config: Licences, pixels: str | None, annotators: Iterable[str]) -> str:
    """The reason why a clip with these licences is not kept; empty if it is."""
    name = (pixels or "").strip().lower()
    if config.allowed is not None and not _matches(name, [glob.lower() for glob in config.allowed]):
        return f"licences: {pixels or 'no licence'} of the pixels is not among those allowed"
    if not config.commercial_ok:
        return ""
    if not _allows_commercial_use(name):
        return f"licences: {pixels or 'no licence'} of the pixels is not known to allow commercial use"
    for licence in annotators:
        if not _allows_commercial_use(licence.strip().lower()):
            return f"licences: {licence} of an annotator is not known to allow commercial use"
    return ""


def _allows_commercial_use(name: str) -> bool:
    return _matches(name, COMMERCIAL) and not _NON_COMMERCIAL.search(name)


def _matches(name: str, globs: Iterable[str]) -> bool:
    return any(fnmatchcase(name, glob) for glob in globs)
