"""A SIMULATION of `open` on one GPU: how well the CPU stages of several clips overlap with the shared networks.

    python -m tests.benchmarks.bench_overlap                                 # three minutes on two cores
    python -m tests.benchmarks.bench_overlap --size 49 480 720 --clips 20    # the size of the recipe
    python -m tests.benchmarks.bench_overlap --real [--videos FOLDER]        # the real networks, on a GPU

`worldreel annotate` labels copies of one synthetic clip with a moving box. The engine and the CPU stages are real, but
the networks are replaced by waits of their published latency (`simulated_networks.py` cites them), and there is no
captioner. The throughput is that of a long run: each worker's first clip and its last are left out. It is compared with
what the slower side allows: the waits, or the CPU stages on the cores that other programs left free. Further arguments
go to the command.
"""

import argparse
import contextlib
import json
import os
import re
import shutil
import tempfile
import threading
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any
from unittest.mock import patch

import numpy as np
import psutil

from tests.benchmarks import simulated_networks
from tests.support import scene
from tests.support.command import worldreel
from tests.support.networks import tiny_workers
from worldreel.pipelines.annotate import pools
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared.shards import codecs

FPS = 8.0
SIMULATED = [f"{part}.gpus=0" for part in ("flow", "depth", "motion")]
SIMULATED += ["depth.every=1", "caption.kind=none", "fleet.share_networks=true"]
"""`open` as it runs on a GPU, with its network process on the CPU."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs `worldreel annotate` with real or simulated networks, and prints its throughput and what limits it."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, nargs=3, default=(17, 240, 368), metavar=("FRAMES", "HEIGHT", "WIDTH"))
    parser.add_argument(
        "--clips", type=int, help="the number of videos, each of one clip if rendered; three for each worker"
    )
    parser.add_argument("--latency", type=float, default=1.0, help="a factor on all waits: 0.25 is a faster GPU")
    parser.add_argument("--real", action="store_true")
    parser.add_argument("--tiny", action="store_true", help="with --real: tiny networks with random weights")
    parser.add_argument("--videos", help="with --real: your own videos instead of the rendered clip")
    args, extra_args = parser.parse_known_args(arguments)
    if args.videos and not args.real:
        parser.error("--videos needs --real: the simulated networks know only the rendered clip")

    frames, height, width = args.size
    options = [f"cut.frames={frames}", f"cut.min_frames={frames}", f"cut.height={height}", f"cut.width={width}"]
    settings = [f"--set={option}" for option in (options if args.real else options + SIMULATED)]
    annotators = 0
    if not args.clips:
        overrides = re.findall(r"--set[= ](\S+)", " ".join([*settings, *extra_args]))
        planned = pools.workers(annotate_recipe("open", overrides), None)
        annotators = sum("annotate" in worker.kinds for worker in planned)
        args.clips = max(3 * annotators, 0 if args.real else 32)

    with tempfile.TemporaryDirectory() as name, patch.dict(os.environ), contextlib.ExitStack() as stack:
        folder = Path(name)
        settings += stack.enter_context(tiny_workers.installed(folder)) if args.tiny else []
        os.environ |= {simulated_networks.FOLDER: name, simulated_networks.FACTOR: str(args.latency)}
        videos = args.videos or _render(folder, args.clips, frames, height, width)
        networks = pools._NETWORKS if args.real else f"{simulated_networks.__name__}:load_networks"
        with patch.object(pools, "_NETWORKS", networks), _FreeCores() as free_cores:
            worldreel(
                "annotate", videos, folder / "out", "--recipe=open", f"--limit={args.clips}", *settings, *extra_args
            )

        events = [json.loads(line) for line in (folder / "out" / "journal.jsonl").read_text().splitlines()]
        simulation = f"SIMULATION: the networks are waits of {args.latency:g} times their published latency."
        print("The real networks." if args.real else simulation)
        print(f"{'Your' if args.videos else 'Rendered'} clips of {frames}x{height}x{width}.")
        _report(events, annotators, free_cores, None if args.real else simulated_networks.total_wait_s(folder))
        print(worldreel("status", folder / "out").splitlines()[-1])


def _render(folder: Path, copies: int, frames: int, height: int, width: int) -> Path:
    """Writes copies of one synthetic video, and its ground truth for the simulated networks. Returns their folder."""
    truth = scene.clip("follow", frames=frames, height=height, width=width, focal=float(width))
    simulated_networks.save_ground_truth(truth, folder)
    (folder / "videos").mkdir()
    (folder / "video.mp4").write_bytes(codecs.encode_rgb(truth.rgb, FPS, crf=14))
    for number in range(copies):
        shutil.copy(folder / "video.mp4", folder / "videos" / f"{number}.mp4")
    return folder / "videos"


class _FreeCores(threading.Thread):
    """A thread that measures how many CPU cores other programs leave to this process and its children."""

    def __init__(self) -> None:
        super().__init__()
        self._has_ended = threading.Event()
        self._samples: list[tuple[float, float]] = []

    def __enter__(self) -> "_FreeCores":
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._has_ended.set()
        self.join()

    def run(self) -> None:
        """Twice a second, records the idle time of the cores plus the CPU time of this process and its children."""
        used: dict[int, float] = {}
        while not self._samples or not self._has_ended.wait(0.5):
            for process in (psutil.Process(), *psutil.Process().children()):
                with contextlib.suppress(psutil.NoSuchProcess):
                    used[process.pid] = sum(process.cpu_times()[:2])
            idle = sum(psutil.cpu_times(percpu=True)[core].idle for core in os.sched_getaffinity(0))
            self._samples.append((time.time(), idle + sum(used.values())))

    def between(self, began: float, ended: float) -> float:
        """Returns the mean number of available cores between two Unix times."""
        first, last = np.interp((began, ended), *zip(*self._samples))
        return float(last - first) / (ended - began)


def _report(events: list[dict[str, Any]], annotators: int, free: _FreeCores, total_wait_s: float | None) -> None:
    """Prints the steady-state throughput of an annotation run, from its event log.

    `annotators` is the number of workers that annotate, or 0 for all that started. For simulated networks,
    `total_wait_s` is their total latency, and the throughput is compared with what the CPUs and the networks allow.
    """
    clips = [event for event in events if event["event"] == "done" and event["task"] == "annotate"]
    workers = annotators or len({event["worker"] for event in events if event["event"] == "worker started"})
    if len(clips) >= 3 * workers:
        before, *steady = clips[workers - 1 : -workers]
    else:
        print(f"So few clips do not show a long run: the start is included. Use --clips {3 * workers}.")
        before = events[0]
        steady = clips
    began = before["time"]
    ended = steady[-1]["time"]

    def per_clip(name: str) -> float:
        return sum(sum(clip.get(name, {}).values()) for clip in steady) / len(steady)

    cpu_s = per_clip("cpu") - per_clip("network_cpu")
    busy_s = per_clip("network_wall")
    cores = free.between(began, ended)
    measured = 60 * len(steady) / (ended - began)
    print(f"{len(clips)} clips, {workers} workers, {cores:.2f} free cores of {len(os.sched_getaffinity(0))}.")
    print(f"A clip: {cpu_s:.2f} CPU seconds beside the networks, {busy_s:.2f} s in the network process.")
    print(f"Measured: {measured:.1f} clips/min.")
    if total_wait_s is None:
        return

    wait_s = total_wait_s / len(clips)
    by_cpu = 60 * cores / cpu_s
    by_networks = 60 / wait_s
    print(
        f"The CPU stages allow {by_cpu:.1f} clips/min, the networks {by_networks:.1f} ({wait_s:.2f} s of waits a clip)."
    )
    print(f"Measured over the slower side: {measured / min(by_cpu, by_networks):.2f} (target: 0.8).")
    if cores < 0.9 * len(os.sched_getaffinity(0)):
        print("Other programs slowed the network process, so the next figure is too low.")
    print(
        f"Derived for 16 cores and one GPU: {60 * min(16 / cpu_s, 1 / busy_s):.1f} clips/min, "
        "the smaller of 16 cores over the CPU "
        f"seconds and one over the time in the network process. {cpu_s / busy_s:.1f} cores keep that process busy."
    )


if __name__ == "__main__":
    main()
