"""The worker process of `worldreel export --format`."""

import functools
import re
import shutil
from importlib import import_module
from pathlib import Path
from typing import Any

from ...shared import files, shards
from ...shared.errors import InputError
from ...shared.process import heartbeat
from ...shared.shards.kept import read_kept
from ..engine.tasks import Task
from . import descriptions, shots
from .sequence import Format, MissingLabels, Sequence, SizeChoice
from .source import SourceReader


class Exporter:
    """Stages the files of one clip, or of consecutive clips, for the command to commit."""

    def __init__(self, *, out: str, format_name: str, size: str, motion: bool) -> None:
        self._read = functools.partial(read_kept, shards.folder_of(out))
        self._format = load_format(format_name, motion=motion)
        self._sources = SourceReader(out)
        self._size: SizeChoice = parse_size(size)

    def __call__(self, task: Task) -> dict[str, Any]:
        """Returns the description of the clips, which becomes their file in `exported/`.

        It has `left_out` if sequences lack labels, and `source_stamp` if the source video could not be read.
        A task that comes with a description only writes the captions of that description into the existing files.
        """
        if "description" in task.arguments:
            return self._recaption(task)

        description: dict[str, Any] = {"sequences": []}
        for shot in shots.join_clips(task.arguments["solved_rows"], self._read, task.arguments["rows"]):
            sequence = Sequence(
                shot, self._size, self._sources, even=self._format.has_video, undistort=self._format.undistorts
            )
            try:
                description["sequences"].append(self._write(sequence, task.arguments["staging"]))
            except MissingLabels as error:
                description.setdefault("left_out", {}).update({row["clip_id"]: str(error) for row in shot.rows})
            if self._size != "stored" and not sequence.has_source_frames:
                description["source_stamp"] = self._sources.stamp(sequence.source)
        return description

    def _recaption(self, task: Task) -> dict[str, Any]:
        assert self._format.recaption is not None
        description = task.arguments["description"]
        with files.scratch_folder() as scratch:
            for name, caption in descriptions.captions(description).items():
                self._format.recaption(name, caption, task.arguments["export_folder"], Path(scratch))
            _stage(Path(scratch), task.arguments["staging"])
        return description

    def _write(self, sequence: Sequence, staging: str) -> dict[str, Any]:
        shot = sequence.shot
        if missing := [label for label in self._format.requires if not sequence.has(label)]:
            raise MissingLabels(f"it has no {' and no '.join(missing)}, which this format needs")
        with files.scratch_folder() as scratch:
            self._format.write(sequence, Path(scratch))
            _stage(Path(scratch), staging)
        columns = ("clip_id", "first_frame", "last_frame", "num_frames", "degenerate", "licence", "annotator_licences")
        seams = shot.world.piece.seams[shot.first_index : shot.first_index + len(shot.rows) - 1]
        description = {
            "name": sequence.name,
            "source": sequence.source,
            "caption": sequence.caption,
            "split": shot.rows[0]["split"],
            "height": sequence.view.size[0],
            "width": sequence.view.size[1],
            "fps": sequence.fps,
            "metric": shot.metric,
            "scale_source": shot.scale_source,
            "clips": [{name: row[name] for name in columns} for row in shot.rows],
            "joins": [dict(seam) for seam in seams],
            "notes": [*shot.warnings, *sequence.notes],
        }
        if len(shot.world.rows) > 1:
            description["world"] = _describe_world(sequence)
        return description


def _describe_world(sequence: Sequence) -> dict[str, Any]:
    """Says how the cameras of a sequence were solved. Sequences whose worlds have the same name share coordinates."""
    world = sequence.shot.world
    return {
        "name": world.name,
        "clip_ids": [row["clip_id"] for row in world.rows],
        "method": world.piece.method,
        "note": world.method_note,
        "loop_closures": world.piece.num_loops,
        "lens_k1": world.piece.k1,
        "undistorted": sequence.k1 != world.piece.k1,
    }


def _stage(scratch: Path, staging: str) -> None:
    """Copies the files of a local folder to the staging folder, which may be in a bucket."""
    for path in filter(Path.is_file, sorted(scratch.rglob("*"))):
        heartbeat.move_on()
        with open(path, "rb") as file:
            uri = files.join(staging, path.relative_to(scratch).as_posix())
            files.write_whole(uri, functools.partial(shutil.copyfileobj, file))


def load_format(name: str, *, motion: bool) -> Format:
    module = import_module(f"worldreel.pipelines.export.formats.{name}")
    return module.FORMAT if motion else module.WITHOUT_MOTION


def parse_size(text: str) -> SizeChoice:
    if text == "source" or text == "stored":
        return text
    found = re.fullmatch(r"(\d{2,4})x(\d{2,4})", text)
    if found is None or min(int(found[1]), int(found[2])) < 16:
        raise InputError(
            f"--size {text}: expected source, stored, or WIDTHxHEIGHT from 16 to 9999 pixels, such as 1280x720"
        )
    return int(found[2]), int(found[1])
