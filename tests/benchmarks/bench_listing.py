"""A listing of 100,000 videos on a loopback S3 server: time and memory to write it down, and until a resumed run hands out work.

python tests/benchmarks/bench_listing.py [--videos 100000]
"""

import argparse
import os
import resource
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
sys.path[:0] = [str(ROOT), str(ROOT / "tests" / "pipelines")]

_SERVER = """
import sys, threading
from moto.s3.models import s3_backends
from moto.server import ThreadedMotoServer
server = ThreadedMotoServer(ip_address="127.0.0.1", port=0)
server.start()
backend = s3_backends["123456789012"]["aws"]
backend.create_bucket("bench", "us-east-1")
for number in range(int(sys.argv[1])):
    backend.put_object("bench", f"videos/{number // 1000:04d}/{number:07d}.mp4", b"")
print()
print(server.get_host_and_port()[1], flush=True)
threading.Event().wait()
"""
"""Filled from within: a hundred thousand requests would only measure the server."""


def main() -> None:
    """Starts the server, then measures each step in a process of its own."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--videos", type=int, default=100_000)
    parser.add_argument("--step", choices=("list", "resume"), help=argparse.SUPPRESS)
    parser.add_argument("--out", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.step:
        {"list": _list, "resume": _resume}[options.step](options.out, options.videos)
        return
    command = [sys.executable, "-c", _SERVER, str(options.videos)]
    with (
        tempfile.TemporaryDirectory() as folder,
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as server,
    ):
        try:
            assert server.stdout is not None
            port = next(int(line) for line in server.stdout if line.strip().isdigit())
            access = {
                "AWS_ENDPOINT_URL": f"http://127.0.0.1:{port}",
                "AWS_ACCESS_KEY_ID": "a",
                "AWS_SECRET_ACCESS_KEY": "b",
            }
            for step in ("list", "resume"):
                again = [sys.executable, __file__, "--step", step, "--out", folder, "--videos", str(options.videos)]
                subprocess.run(again, env=os.environ | access | {"AWS_EC2_METADATA_DISABLED": "true"}, check=True)
        finally:
            server.kill()


def _manifest(out: Path, run: Any) -> Any:
    from pipelines import sources
    from pipelines.engine.manifest import Manifest

    return Manifest(str(out), run, lambda: sources.entries(run.source), videos_per_shard=16)


def _list(out: str, videos: int) -> None:
    """Lists the bucket and writes the manifest."""
    from pipelines.engine.manifest import Run

    began = time.monotonic()
    listed = _manifest(Path(out), Run(name="run", source="s3://bench/videos", recipe={}, version=1))
    count = sum(1 for _ in listed.shards())
    assert listed.num_videos == videos
    print(f"listed {videos} videos in {count} shards: {time.monotonic() - began:.1f} s, {_peak_mib()} MiB at most")


def _resume(out: str, videos: int) -> None:
    """As much as 99 % of the run is done: how long until the first task of the rest is given to a worker."""
    import quick

    from pipelines import annotation, reuse
    from pipelines.engine.manifest import Run
    from pipelines.engine.pool import InlinePool
    from shared import config, shards

    class Given(Exception):
        """The first task."""

    class First(InlinePool):
        def submit(self, number: int, task: Any) -> Any:
            raise Given

    fresh, recipe = Path(out) / "fresh", quick.recipe(videos_per_shard=16)
    run = Run.of("s3://bench/videos", reuse.label_options(recipe), {}, {})
    names = [shard.name for shard in _manifest(fresh, run).shards()]
    (fresh / "recipe.yaml").write_text(config.dump(recipe))
    rows = [{"clip_id": f"{n}", "status": "screened", "reason": "too short", "source": f"{n}"} for n in range(64)]
    shards.write_shard(fresh / "shards", "x", [(row["clip_id"], {}, row) for row in rows])
    index = (fresh / "shards" / "x.parquet").read_bytes()
    for name in names[: int(0.99 * len(names))]:
        (fresh / "shards" / f"{name}-00.parquet").write_bytes(index)
    began = time.monotonic()
    try:
        annotation.annotate(
            "s3://bench/videos", str(fresh), recipe, start_pool=lambda: First(quick.quick_worker(recipe))
        )
    except Given:
        print(f"resumed {videos} videos: {time.monotonic() - began:.1f} s to the first task, {_peak_mib()} MiB at most")


def _peak_mib() -> int:
    return resource.getrusage(resource.RUSAGE_SELF).ru_maxrss >> 10


if __name__ == "__main__":
    main()
