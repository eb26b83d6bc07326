"""Requests to a bucket for each clip: two runs of different length on a local S3 server, so that what every run costs drops out.

python tests/benchmarks/bench_requests.py

Videos are small and give two clips each. A larger video takes a further request for every few megabytes.
"""

import io
import os
import tempfile
from collections.abc import Callable
from pathlib import Path

_VIDEOS = 8, 24
_STEPS = 8, 40
_CUT = {"frames": 9, "fps": 8.0, "height": 48, "width": 64}


def main() -> None:
    """Prints a line for each command."""
    from rich.console import Console

    from tests.support.command import worldreel
    from tests.support.servers import bucket_server
    from tests.support.workers import quick
    from worldreel.pipelines.annotate import run as annotation
    from worldreel.pipelines.engine.workers.pool import InlinePool
    from worldreel.pipelines.recipes import AnnotateRecipe
    from worldreel.shared import files

    recipe = AnnotateRecipe.model_validate({"cut": _CUT, "fleet": {"videos_per_shard": 8}})
    with bucket_server.serve() as server, tempfile.TemporaryDirectory() as folder:
        os.environ |= server.environment | {"XDG_CACHE_HOME": folder}
        bucket = server.create("store")

        def count(work: Callable[[int], object], sizes: tuple[int, int], clips: int) -> float:
            counts = []
            for size in sizes:
                server.requests.clear()
                work(size)
                counts.append(len(server.requests))
            return (counts[1] - counts[0]) / (sizes[1] - sizes[0]) / clips

        def annotate(videos: int, address: str | None) -> None:
            annotation.annotate(
                f"{bucket}/in-{videos}",
                f"{bucket}/{address}-{videos}",
                recipe,
                address=address,
                start_pool=lambda: InlinePool(quick.quick_worker(recipe)),
                console=Console(file=io.StringIO()),
            )

        def train(steps: int) -> None:
            size = "{frames: 9, height: 48, width: 64}"
            options = {"batch": 1, "parallel.micro_batch": 1, "preflight": "false", "sizes": f"[{size}]"}
            options["phases"] = f"[{{stage: {{kind: generator}}, steps: {steps}}}]"
            changes = [f"--set={name}={value}" for name, value in options.items()]
            worldreel("train", f"{bucket}/cluster-{_VIDEOS[1]}", f"{folder}/{steps}", "--recipe", "rooms", *changes)

        for videos in _VIDEOS:
            for seed in range(videos):
                video = quick.video(Path(folder, "video.mp4"), seed, frames=20)
                files.write_whole(f"{bucket}/in-{videos}/{seed:03d}.mp4", video.read_bytes())
        print(f"annotate, one machine: {count(lambda videos: annotate(videos, None), _VIDEOS, 2):.1f} requests a clip")
        print(f"annotate, a cluster: {count(lambda videos: annotate(videos, 'cluster'), _VIDEOS, 2):.1f}")
        for command in (("annotate", f"{bucket}/in-{_VIDEOS[0]}"), ("status",)):
            server.requests.clear()
            worldreel(*command, f"{bucket}/None-{_VIDEOS[0]}")
            print(f"{command[0]} of a finished OUT: {len(server.requests)} requests in all")
        keep = ("--set=keep=flag", "--set=checks.coverage=null", "--set=checks.degenerate=null")
        curate = count(lambda videos: worldreel("curate", f"{bucket}/cluster-{videos}", *keep), _VIDEOS, 2)
        print(f"curate: {curate:.1f}")
        print(f"train: {count(train, _STEPS, 1):.1f}")


if __name__ == "__main__":
    main()
