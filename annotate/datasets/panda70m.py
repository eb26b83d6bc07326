"""Panda-70M as video2dataset downloads it: `00000/0000001_00002.mp4` with a .json beside it. It has no labels."""

import json
import re
from collections.abc import Iterator
from typing import Annotated, Any, ClassVar, Literal

from pydantic import Field

from annotate.datasets import reading
from annotate.datasets.dataset import About, Choice, Note
from shared import files, tables
from shared.clip import AnnotatedClip
from shared.video import Video

_KEY = re.compile(r"^\d+(_\d+)?\.json$")


class Panda70M(Choice):
    """Each downloaded clip is a video."""

    kind: Literal["panda70m"] = "panda70m"
    licence: ClassVar[str] = "Panda-70M (research only; videos belong to their uploaders)"
    about: ClassVar[About] = About(
        title="Panda-70M",
        where="https://snap-research.github.io/Panda-70M",
        size="70.7 million clips, as lists of urls",
        layout="SHARD/0000001_00002.{mp4,json,txt}, as iejMac/video2dataset writes them",
        brings="captions; filters, scores and shots choose the videos",
    )
    labels_whole_frames: ClassVar[bool] = False
    filters: tuple[str, ...] = ("desirable",)
    """Values of `desirable_filtering` that are kept; videos without a value are kept too."""
    min_matching_score: Annotated[float, Field(ge=0, le=1)] = 0.43
    """How well caption and video match, by the data set's own score."""
    max_shots: Annotated[int, Field(ge=1)] = 1
    """Shots in a clip, as counted by the data set's own detector."""

    def scenes(self, root: str) -> Iterator[str]:
        for uri in files.list_files(root, (".json",)):
            if _KEY.match(uri.rpartition("/")[2]):
                yield uri[: -len(".json")] + ".mp4"

    def describe(self, uri: str) -> Note:
        facts = tables.read_json(uri[: -len(".mp4")] + ".json")
        with reading.expect(uri, "an object of facts"):
            entry = {name: value for name, value in facts.items() if value is not None}
        if (status := str(entry.get("status", "success"))) != "success":
            why = entry.get("error_message") or "no reason given"
            raise ValueError(f"{uri}: its download ended with {status} ({why})")
        category = _first(entry.get("desirable_filtering", ""))
        if category and category not in self.filters:
            raise ValueError(f"{uri}: the data set's filter says {category}, expected {' or '.join(self.filters)}")
        with reading.expect(uri, "a matching_score and a list of shots"):
            score = float(_first(entry.get("matching_score", 1.0)))
            shots = _count_shots(entry.get("shot_boundary_detection"))
        if score < self.min_matching_score:
            raise ValueError(f"{uri}: caption and video match by {score:.2f}, expected {self.min_matching_score:g}")
        if shots > self.max_shots:
            raise ValueError(f"{uri}: holds {shots} shots, expected {self.max_shots} at most")
        return Note(caption=str(_first(entry.get("caption")) or ""), scores={"panda_matching": score})

    def complete(self, clip: AnnotatedClip, video: Video) -> AnnotatedClip:
        return clip


def _count_shots(value: Any) -> int:
    """The number of intervals. Some downloaders write the list as text, nest it deeper, or write a single interval alone."""
    shots = json.loads(value.replace("'", '"')) if isinstance(value, str) and value.strip() else value
    if not shots:
        return 1
    while len(shots) == 1 and isinstance(shots[0], (list, tuple)) and isinstance(shots[0][0], (list, tuple)):
        shots = shots[0]
    return len(shots) if isinstance(shots[0], (list, tuple)) else 1


def _first(value: Any) -> Any:
    """The first item of a list, which some downloaders write with a value for every clip of a video; else the value."""
    return (value[0] if value else "") if isinstance(value, list) else value
