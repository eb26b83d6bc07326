"""Converts the lists of clips that earlier releases stored."""

from typing import Any


def upgrade_cut_list(content: dict[str, Any]) -> dict[str, Any]:
    """Converts the JSON content of a video's list of clips to the current format, in place, and returns it.

    Earlier releases wrote one file for each video, with one frame size for all its clips, and the timestamps of all
    its frames.
    """
    content.setdefault("first_clip", 0)
    content.setdefault("recording", None)
    content.setdefault("first_frame", 0)
    content.setdefault("first_pts", content["video"]["pts"][:1])
    content["video"].pop("note", None)
    for span in content["spans"]:
        span.setdefault("size", (content["video"]["height"], content["video"]["width"]))
    return content
