"""Escapes untrusted text, such as file names and captions, for a terminal, and quotes commands for copying."""

import codecs
import io
import os
import re
import shlex
import sys

_CONTROL = re.compile("[\x00-\x1f\x7f-\x9f\u061c\u200b\u200e\u200f\u2028-\u202e\u2060-\u206f\ud800-\udfff\ufeff]")
"""Matches characters that color a terminal, break lines, or reverse or hide text, and undecodable file name bytes."""


def plain(text: str) -> str:
    r"""Replaces the control characters in a text by escapes, such as `\x1b` and `\n`."""
    return _CONTROL.sub(lambda match: match[0].encode("unicode_escape").decode(), text)


def can_print(text: str) -> bool:
    """Whether the encoding of standard output has all characters of the text."""
    encoding = getattr(sys.stdout, "encoding", None) or "utf-8"
    return text.encode(encoding, "replace").decode(encoding) == text


def escape_unprintable() -> None:
    r"""Lets standard output write an escape, such as `\xb0`, for a character that its encoding lacks."""
    codecs.register_error("worldreel.escape", _escape)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(errors="worldreel.escape")


def _escape(error: UnicodeError) -> tuple[str | bytes, int]:
    assert isinstance(error, UnicodeEncodeError | UnicodeDecodeError)  # a captured output is also read
    try:
        return codecs.lookup_error("surrogateescape")(error)  # a file name keeps its bytes
    except UnicodeError:
        return codecs.backslashreplace_errors(error)


def command(*words: str) -> str:
    """Joins words into a command line, quoted so that a shell splits it into the same words."""
    return " ".join(_quote(word) for word in words)


def _quote(word: str) -> str:
    if not _CONTROL.search(word):
        return shlex.quote(word)
    escaped = word.replace("\\", "\\\\").replace("'", "\\'")
    as_bytes = _CONTROL.sub(lambda match: "".join(f"\\x{byte:02x}" for byte in os.fsencode(match[0])), escaped)
    return f"$'{as_bytes}'"


def number(count: int, noun: str) -> str:
    """Formats a count with its noun, such as `1 video` or `2 videos`."""
    return f"{count} {noun}" if count == 1 else f"{count:,} {noun}s"


def some_of(count: int, total: int, noun: str) -> str:
    """Formats a part of a total, such as `1 of the 3 clips`, `the 3 clips` or `the clip`."""
    if total == 1:
        return f"the {noun}"
    return f"{count:,} of the {number(total, noun)}" if count < total else f"the {number(total, noun)}"
