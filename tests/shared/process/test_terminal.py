"""Text from outside stays text on a terminal, and a printed command is what it says."""

import os
import subprocess

import pytest

from worldreel.shared.process import terminal

NAMES = (
    "plain.mp4",
    "a \"quoted\" 'name' & more.mp4",
    "$(id) `id` |x|.mp4",
    "line\nbreak.mp4",
    "\x1b[31mred\x1b[0m\\ it's.mp4",
    "rtl\u202egnp.mp4",
    os.fsdecode(b"latin \xe9.mp4"),
    "\x9b31m and \u00a0 and na\u00efve \u65e5\u672c \U0001f469\u200d\U0001f467",
)


@pytest.mark.parametrize("name", NAMES)
def test_quoted_command_passes_any_file_name_through_bash_unchanged(name: str) -> None:
    line = terminal.command("printf", "%s", name)
    assert line == terminal.plain(line)
    assert subprocess.run(["bash", "-c", line], capture_output=True).stdout == os.fsencode(name)


def test_plain_escapes_only_control_characters() -> None:
    assert [terminal.plain(name) for name in NAMES[:3]] == list(NAMES[:3])
    assert terminal.plain(NAMES[3]) == "line\\nbreak.mp4"
    assert terminal.plain(NAMES[5]) == "rtl\\u202egnp.mp4"
    assert terminal.plain(NAMES[7]) == "\\x9b" + NAMES[7][1:]
