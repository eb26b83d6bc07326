"""Defines the kinds of output folders, and recognizes a folder's kind by its commit log or by its file names."""

import os
from collections.abc import Iterator
from dataclasses import dataclass
from fnmatch import fnmatchcase

from .. import files
from ..files import memo

FOLDER = ".worldreel"
"""The subfolder in which an output folder has its records, one for each kind."""
SNAPSHOT = "record.json"


@dataclass(frozen=True)
class Kind:
    """A type of output folder, such as a dataset, a training run or an export, and how to recognize one."""

    name: str
    """The kind's name, which is also that of its record's folder in `.worldreel`."""
    title: str
    marks: tuple[str, ...] = ()
    """Sets of file patterns, separated by spaces. A folder without a record is of this kind if one set matches."""
    inherits: str = ""
    """Patterns of the files that are adopted from a folder without a record. An index stands for its tar too."""


ANNOTATION = Kind(
    "annotation", "annotated videos", ("recipe.yaml manifest", "recipe.yaml plan", "recipe.yaml journal.jsonl")
)
TRAINING = Kind(
    "training",
    "a training run",
    ("recipe.yaml checkpoints", "recipe.yaml events.jsonl", "recipe.yaml model/model.yaml", "data/rendering lock"),
)
MODEL = Kind("model", "a published model", ("recipe.yaml model.yaml",))
EXPORT = Kind("export", "an export", ("export.json exported", "export.json lock"), "export.json exported/*.json")
CLIP_EXPORT = Kind("clip-export", "the export of one clip", ("transforms.json depth_exr",))
PUBLICATION = Kind(
    "publication",
    "a published dataset",
    ("shards/clips-*.parquet",),
    "shards/clips-*.parquet README.md read_member.py previews.jpg",
)
GENERATION = Kind("generation", "generated clips", ("shards/generated-*.parquet",), "shards/generated-*.parquet")
AUDIT = Kind(
    "audit",
    "an audit",
    ("shards/audit-*.parquet selection.parquet",),
    "shards/audit-*.parquet selection.parquet report/index.html report/clips/*-????????.*",
)
REPAIR = Kind("repair", "repaired clips", ("shards/audit-*.parquet",), "shards/audit-*.parquet")
ROOMS = Kind("rooms", "synthetic rooms", ("rendering shards/rooms-*.parquet",), "shards/rooms-*.parquet")
CLIPS = Kind("clips", "shards", ("shards/*.parquet",))
ROOM_SCORES = Kind(
    "room-scores", "an evaluation on rooms", ("scores.json clips.png clips.webp",), "scores.json clips.png clips.webp"
)
ABLATION = Kind("ablation", "an ablation", ("ablation.md ablation.json",), "ablation.md ablation.json ablation.png")
SWEEP = Kind("sweep", "a sweep", ("sweep.json sweep.yaml",), "sweep.json sweep.yaml table.md sweep.png")
DEMO = Kind("demo", "the demo", ("videos.csv log.txt data/recipe.yaml",))
PAGE = Kind("page", "the page of a clip")
TEXT_CACHE = Kind("text-cache", "embeddings of captions")

ALL = tuple(kind for kind in dict(vars()).values() if isinstance(kind, Kind))
"""All kinds that can own a folder. A folder without a record is of the first kind whose mark it has."""

CURATION = Kind(
    "curation",
    "a selection",
    ("selection.parquet",),
    "report/index.html report/summary.json report/scores.parquet report/clips/*-????????.*",
)
"""The output of `curate`: selection.parquet and the report.

They lie in the dataset folder, but have their own commit log and lock, so that `curate` can run beside `annotate`.
"""
WITH_CLIPS = (ANNOTATION, PUBLICATION, GENERATION, REPAIR, ROOMS, CLIPS)
"""The kinds that can be curated."""


def kind_of(folder: files.Uri) -> Kind | None:
    """Returns which kind of output a folder holds, such as a dataset or a run; None if it is not worldreel's."""
    folder = os.fspath(folder)
    with memo.remembered(folder):
        if not files.is_folder(folder):
            return None
        return recorded_kind(folder) or next((kind for kind in ALL if has_mark(folder, kind)), None)


def recorded_kind(folder: str) -> Kind | None:
    """Reads the kind of an output folder, such as dataset or run, from its commit log. Returns None without a log."""
    records_folder = files.join(folder, FOLDER)
    if not files.is_folder(records_folder):
        return None
    names = files.list_folder(records_folder)
    for kind in ALL:
        if f"{kind.name}/" in names and files.exists(files.join(records_folder, kind.name, SNAPSHOT)):
            return kind
    return None


def has_mark(folder: str, kind: Kind) -> bool:
    """Whether a folder has the files that an earlier release wrote into folders of this kind."""
    return any(all(any(find(folder, pattern)) for pattern in mark.split()) for mark in kind.marks)


def holds_model(folder: str) -> bool:
    """Whether a folder holds a trained model, even an incomplete one.

    In a folder of another kind, such as a dataset or a run, a file with the name of a model's file is the user's.
    """
    has_model_file = any(files.exists(files.join(folder, name)) for name in ("model.yaml", "training.json"))
    return has_model_file and kind_of(folder) in (None, MODEL)


def find(folder: str, pattern: str) -> Iterator[str]:
    """Yields the relative paths in a folder that match a glob pattern. Only its last part may have wildcards."""
    parent, slash, name_pattern = pattern.rpartition("/")
    if "*" not in name_pattern:
        if files.exists(files.join(folder, pattern)):
            yield pattern
    elif files.is_folder(files.join(folder, parent)):
        for name in files.sizes(files.join(folder, parent)):
            if fnmatchcase(name, name_pattern):
                yield parent + slash + name
