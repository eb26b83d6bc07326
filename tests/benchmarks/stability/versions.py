"""Runs `annotate` and `curate` of any commit on the excerpts, and caches the outcomes by content."""

import hashlib
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from functools import partial
from pathlib import Path

from tests.benchmarks import filmed_sheet
from tests.benchmarks.stability.edits import Excerpt
from tests.benchmarks.stability.outcome import FAILED, Outcome
from tests.support import commits
from tests.support.commits import ROOT
from worldreel.shared import files, shards
from worldreel.shared.errors import InputError
from worldreel.shared.shards.selection import has_selection, read_selection

CURATE_OPTIONS = ("--set=duplicates=null", "--set=report.previews=0")
"""An edited video would otherwise be dropped as a duplicate of the unedited one."""


def write_source(source: Mapping[str, bytes], folder: Path) -> dict[str, str]:
    """Writes the product's files into a folder, and returns the environment in which `python -P` imports them.

    Without -P, the working directory would come first, and with it perhaps the checkout's source.
    """
    commits.install(source, folder)
    search_path = filter(None, (str(folder), str(ROOT), os.environ.get("PYTHONPATH")))  # ROOT has the package `tests`
    return os.environ | {"PYTHONPATH": os.pathsep.join(search_path)}


def make_cache_key(source: Mapping[str, bytes], options: Sequence[str], observers: Iterable[Path]) -> str:
    """Hashes a source, its options, the files that these name (such as a recipe), and the code that observes it."""
    read_files = [path.read_bytes() for path in (*observers, *map(Path, options)) if os.path.isfile(path)]
    parts = [*(path.encode() + source[path] for path in sorted(source)), repr(options).encode(), *read_files]
    return _digest(b"\0".join(parts))


class Version:
    """One state of the source with one set of options. It labels each video only once, even across calls."""

    def __init__(self, source: Mapping[str, bytes], options: Sequence[str], cache: Path) -> None:
        self._source = source
        self._options = options
        self._folder = cache / make_cache_key(source, options, [Path(__file__).with_name("outcome.py")])

    def label(self, excerpts: Mapping[Path, Excerpt]) -> dict[Path, Outcome]:
        """Returns the outcome of each video file, and labels those that the cache lacks."""
        failed = {}
        if missing := {path: excerpt for path, excerpt in excerpts.items() if not self._entry(path).exists()}:
            self._folder.mkdir(parents=True, exist_ok=True)
            with tempfile.TemporaryDirectory(dir=self._folder) as work:
                failed = self._store_outcomes(self._annotate_and_curate(list(missing), Path(work)), missing)
        return {path: failed.get(path) or Outcome.load(self._entry(path)) for path in excerpts}

    def locate_image(self, video: Path) -> Path:
        """Returns the path of a labeled video's row of a contact sheet. It is missing if the video gave no clip."""
        return self._entry(video).with_suffix(".jpg")

    def _entry(self, video: Path) -> Path:
        return self._folder / f"{_digest(video.read_bytes())}.npz"

    def _annotate_and_curate(self, videos: Sequence[Path], work: Path) -> Path:
        """Runs both commands from a copy of the source, so that the checkout may be edited meanwhile."""
        environment = write_source(self._source, work / "source")
        (work / "videos").mkdir()
        for video in videos:
            (work / "videos" / video.name).symlink_to(video.resolve())

        command = [sys.executable, "-P", "-m", "worldreel.pipelines.cli"]
        run = partial(subprocess.run, env=environment, stdout=subprocess.DEVNULL, text=True)

        # Both commands also fail if no clip is left, and that is a result.
        dataset = work / "dataset"
        annotated = run([*command, "annotate", work / "videos", dataset, *self._options])
        indexed = {Path(row["source"]).name for row in _read_index(dataset)}
        if annotated.returncode and indexed != {video.name for video in videos}:
            raise InputError("annotate failed, so nothing was compared. Its message is above.")
        curated = run([*command, "curate", dataset, *CURATE_OPTIONS], stderr=subprocess.PIPE)
        if not has_selection(dataset) and any(row["status"] == "annotated" for row in _read_index(dataset)):
            raise InputError(f"curate failed, so nothing was compared:\n{curated.stderr}")
        return dataset

    def _store_outcomes(self, dataset: Path, excerpts: Mapping[Path, Excerpt]) -> dict[Path, Outcome]:
        """Stores the outcome of each video's longest clip. Failures may pass, so they are returned instead."""
        verdicts = read_selection(dataset, ["clip_id", "keep", "weight", "trusted"])
        selection = {row["clip_id"]: row for row in verdicts.to_pylist()} if verdicts else {}
        rows = sorted(_read_index(dataset), key=lambda row: (row["num_frames"] or 0, -(row["first_frame"] or 0)))
        longest = {Path(row["source"]).name: row for row in rows if row["status"] == "annotated"}
        failures = {
            Path(row["source"]).name: row["reason"] for row in rows if row["status"] in ("failed", "quarantined")
        }

        for video, excerpt in excerpts.items():
            if video.name in failures:
                print(f"Failed: {video.name}: {failures[video.name]}", flush=True)
            elif row := longest.get(video.name):
                clip = shards.read_clip(shards.folder_of(dataset), row)
                image = filmed_sheet.draw_row(clip, None, "", "white")
                files.write_whole(self.locate_image(video), lambda file, image=image: image.save(file, "JPEG"))
                Outcome.of(clip, selection[clip.id], excerpt).save(self._entry(video))
            else:
                Outcome(verdict="no clip").save(self._entry(video))
        return {video: Outcome(verdict=FAILED) for video in excerpts if video.name in failures}


def _read_index(dataset: Path) -> list[dict]:
    if not any(dataset.glob("shards/*.parquet")):
        return []
    return [row for table in shards.iter_index(dataset) for row in table.to_pylist()]


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:20]
