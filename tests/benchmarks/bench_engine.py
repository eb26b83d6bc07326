"""Time and memory of the engine itself: `python -m tests.benchmarks.bench_engine --hours 10 --short 100000`.

Listing, scheduling, lists of clips, artifacts and packing are real. Decoding and labels cost nothing: a video is a
sparse file whose size states its duration, and a clip has only its `json` member.
"""

import argparse
import os
import resource
import tempfile
import time
from pathlib import Path
from typing import Any

import numpy as np

from worldreel.annotate.ingest import cut_list
from worldreel.annotate.ingest.cut import Span
from worldreel.pipelines.annotate import run
from worldreel.pipelines.dataset import packing
from worldreel.pipelines.engine.tasks import Task, Worker
from worldreel.pipelines.engine.workers.pool import InlinePool
from worldreel.pipelines.recipes import AnnotateRecipe
from worldreel.shared import shards
from worldreel.shared.config import digest
from worldreel.shared.shards.members import seal
from worldreel.shared.video import Video

FPS = 8
FRAMES = 9
BYTES_PER_FRAME = 100


class FreeWorker:
    """A fake annotation worker that decodes and labels nothing, so that only the engine's overhead is measured."""

    def __call__(self, task: Task) -> dict[str, Any]:
        """Runs a task. Packing is real, annotating writes an empty clip, and cutting lists a clip every nine frames."""
        if task.kind == "pack":
            return packing.pack(**task.arguments)

        uri = task.arguments["entry"]["uri"]
        to = task.arguments["to"]
        if task.kind == "annotate":
            row = {"status": "annotated", "reason": "", "source": uri, "caption": "", "licence": ""}
            members = {"json": seal({"id": task.key, "source": uri})}
            shards.write_artifact(to, task.key, members, row | {"num_frames": FRAMES, "fps": FPS})
            return {"bytes": 1, "video_seconds": FRAMES / FPS}

        num_frames = os.path.getsize(uri) // BYTES_PER_FRAME
        video = Video(
            uri=uri, fps=FPS, height=96, width=144, num_frames=num_frames, identity="", pts=np.arange(num_frames)
        )
        clips = cut_list.ClipListWriter(to, "video")
        for first in range(0, num_frames - FRAMES + 1, FRAMES):
            clips.add([Span(id=digest([uri, first]), video=video, frames=first + np.arange(FRAMES), fps=FPS)])
        clips.close(video)
        return {"clips": cut_list.read(to)}


def measure(root: Path, seconds: list[float]) -> None:
    """Annotates fake videos of the given durations, repeats the command, and prints both CPU times and the memory."""
    for number, duration in enumerate(seconds):
        path = root / "videos" / f"{number // 1000:03d}" / f"{number:06d}.mp4"
        path.parent.mkdir(parents=True, exist_ok=True)
        with open(path, "wb") as file:
            file.truncate(round(duration * FPS) * BYTES_PER_FRAME)

    worker = Worker(factory="tests.benchmarks.bench_engine:FreeWorker")
    for title in ("The run", "The same command again"):
        began = time.process_time()
        summary = run.annotate(f"{root}/videos", f"{root}/out", AnnotateRecipe(), start_pool=lambda: InlinePool(worker))
        cpu = time.process_time() - began
        peak_mib = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
        num_tars = len(list((root / "out" / "shards").glob("*.tar")))
        print(f"{title}: {cpu:.1f} CPU seconds, {peak_mib:.0f} MiB at most, {num_tars} tars; {summary}", flush=True)


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--hours", type=float, default=0.0, help="the length of the first video")
    parser.add_argument("--short", type=int, default=5, help="the number of videos of two seconds")
    options = parser.parse_args()
    with tempfile.TemporaryDirectory() as folder:
        measure(Path(folder), [options.hours * 3600] * (options.hours > 0) + [2.0] * options.short)
