"""Finds where chunks of an AVI file are lost.

AVI stores no timestamps: a frame's time is its position among the chunks. FFmpeg skips unreadable bytes without an
error, so all later frames get the times of earlier ones.
"""

import re
import struct
from collections.abc import Sequence

from .. import files
from ..process import heartbeat

_HEADER = struct.Struct("<4sI")
_NAME = re.compile(rb"[\w ]{4}")
_FRAME_LIST = re.compile(rb"LIST.{4}movi", re.DOTALL)
"""Matches the header of the list that holds the chunks of the frames and the sound."""
_SEARCHED_BYTES = 1 << 20


def count_before_hole(uri: str, packet_offsets: Sequence[int]) -> int:
    """Counts the packets before the first place at which a chunk should begin, but does not.

    `packet_offsets` says where the data of each video packet begins in the file, which is after its chunk's header.
    """
    with files.explain_errors(uri, "read"), files.open_input(uri) as file:
        frame_list = _FRAME_LIST.search(file.read(min(packet_offsets[0], _SEARCHED_BYTES)))
        offset = frame_list.end() if frame_list else max(packet_offsets[0] - _HEADER.size, 0)
        file.seek(offset)
        while len(header := file.read(_HEADER.size)) == _HEADER.size:
            heartbeat.report_progress()
            name, size = _HEADER.unpack(header)
            if not _NAME.fullmatch(name):
                break
            is_list = name in (b"RIFF", b"LIST")  # its chunks follow after four bytes with its type
            offset += _HEADER.size + (4 if is_list else size + size % 2)
            file.seek(offset)
    return sum(packet_offset <= offset for packet_offset in packet_offsets)
