"""How many clips `open` labels in a GPU hour, and how long the GPU waits. Without `--real`, it is a SIMULATION.

    python -m tests.benchmarks.bench_overlap --times cautious hopeful    # a few minutes each, and about 7 GB
    python -m tests.benchmarks.bench_overlap --real [--videos FOLDER]    # the real networks, on a GPU

The simulation first labels one synthetic clip with the real stages, and records their calls to the networks. It then
runs the real scheduler, workers and network process. The workers repeat those calls with their full arrays, and wait
where the stages computed (`replayed_worker.py`). The networks' forward passes are waits too (`simulated_networks.py`).
The host's work is real, so run it on an idle machine. To measure another checkout, import worldreel from it:
set PYTHONPATH to `.:CHECKOUT/src:CHECKOUT`, and do not share a `--recording` with it.

The figures are those of a long run: they leave out the first and the last clip of each worker. Further arguments go to
`worldreel annotate`.
"""

import argparse
import contextlib
import json
import os
import re
import subprocess
import tempfile
import threading
import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean
from typing import Any
from unittest.mock import patch

import psutil

from tests.benchmarks import recording, replayed_worker, simulated_networks
from tests.support import scene
from tests.support.command import TINY, worldreel
from tests.support.networks import tiny_workers
from worldreel.pipelines.annotate import pools
from worldreel.pipelines.engine.workers.sizing import count_gpus
from worldreel.pipelines.recipes import annotate_recipe
from worldreel.shared.process.terminal import number
from worldreel.shared.shards import codecs

SIMULATED_WORKERS = {"cautious": 12, "hopeful": 18}
WORKER_SECONDS = 32.0
"""The CPU time of a real 1080p clip beside its networks, on one core of an AMD EPYC."""
ROUNDS = 3
"""The clips of each worker, of which the first and the last are not measured."""


def main(arguments: Sequence[str] | None = None) -> None:
    """Runs `worldreel annotate` with real or simulated networks, and prints its throughput and the GPU's idle time."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--size", type=int, nargs=3, default=(49, 480, 720), metavar=("FRAMES", "HEIGHT", "WIDTH"))
    parser.add_argument("--clips", type=int, help=f"the number of videos; by default {ROUNDS} for each worker")
    simulated = parser.add_argument_group("the simulation")
    simulated.add_argument("--times", nargs="+", choices=simulated_networks.LATENCIES, default=["hopeful"])
    simulated.add_argument("--latency", type=float, default=1.0, help="a factor on the times, except the caption's")
    simulated.add_argument("--workers", type=int, help=f"by default {SIMULATED_WORKERS}")
    simulated.add_argument("--worker-seconds", type=float, default=WORKER_SECONDS, help="a worker's time for a clip")
    simulated.add_argument("--recording", type=Path, help="a folder that keeps it for runs of the same code and size")
    real = parser.add_argument_group("the real networks")
    real.add_argument("--real", action="store_true")
    real.add_argument("--tiny", action="store_true", help="tiny networks with random weights")
    real.add_argument("--videos", help="your own videos instead of copies of a synthetic clip")
    args, extra_args = parser.parse_known_args(arguments)
    if args.videos and not args.real:
        parser.error("--videos needs --real: the simulated networks know only the synthetic clip")

    with tempfile.TemporaryDirectory() as name:
        if args.real:
            _measure(args, extra_args, Path(name))
            return

        recorded = (args.recording or Path(name, "recording")).absolute()
        if not (recorded / "outputs.pickle").exists():
            recorded.mkdir(parents=True, exist_ok=True)
            recording.record(recorded, *args.size)
        for times in args.times:
            _simulate(args, extra_args, times, recorded, Path(name, times))


@dataclass(frozen=True)
class _SteadyState:
    """The journal's events of the clips that were finished between two Unix times."""

    began: float
    ended: float
    clips: list[dict[str, Any]]

    @classmethod
    def read(cls, dataset_folder: Path, workers: int, limit: int | None = None) -> "_SteadyState":
        """Leaves out the first and the last clip of each worker, unless there are too few clips."""
        events = [json.loads(line) for line in (dataset_folder / "journal.jsonl").read_text().splitlines()]
        clips = [event for event in events if event["event"] == "done" and event["task"] == "annotate"][:limit]
        if not clips:
            raise SystemExit("No clip was labeled.")
        if len(clips) < ROUNDS * workers:
            print(f"So few clips do not show a long run: the start is included. Use --clips {ROUNDS * workers}.")
            return cls(events[0]["time"], clips[-1]["time"], clips)
        before, *steady = clips[workers - 1 : -workers]
        return cls(before["time"], steady[-1]["time"], steady)

    @property
    def seconds(self) -> float:
        return self.ended - self.began

    def per_clip(self, name: str) -> float:
        """Returns the mean of one of the journal's times, which may be divided into stages."""
        times = (clip.get(name, 0.0) for clip in self.clips)
        return fmean(sum(seconds.values()) if isinstance(seconds, dict) else seconds for seconds in times)


class _Sampler(threading.Thread):
    """A thread that reads a share of busy time twice a second. `read` returns None if it is unknown."""

    def __init__(self, read: Callable[[], float | None]) -> None:
        super().__init__()
        self._read = read
        self._has_ended = threading.Event()
        self._samples: dict[float, float | None] = {}

    def __enter__(self) -> "_Sampler":
        self.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._has_ended.set()
        self.join()

    def run(self) -> None:
        while not self._has_ended.wait(0.5):
            self._samples[time.time()] = self._read()

    def format_idle_share(self, steady: _SteadyState) -> str:
        shares = [share for at, share in self._samples.items() if steady.began <= at <= steady.ended]
        known = [share for share in shares if share is not None]
        return f"{1 - fmean(known):.0%}" if known else "unknown"


def _read_cpu_load() -> float:
    percentages = psutil.cpu_percent(percpu=True)
    return fmean(percentages[core] for core in os.sched_getaffinity(0)) / 100


def read_gpu_load(num_gpus: int) -> float | None:
    """Returns the share of the last moment in which the first visible GPUs ran kernels, if nvidia-smi knows it."""
    visible = os.environ.get("CUDA_VISIBLE_DEVICES")
    names = visible.split(",")[:num_gpus] if visible else map(str, range(num_gpus))
    command = ["nvidia-smi", f"--id={','.join(names)}", "--query-gpu=utilization.gpu", "--format=csv,noheader,nounits"]
    with contextlib.suppress(OSError, subprocess.SubprocessError, ValueError):
        return (
            fmean(map(float, subprocess.run(command, capture_output=True, check=True, timeout=10).stdout.split())) / 100
        )
    return None


def _measure(args: argparse.Namespace, extra_args: list[str], folder: Path) -> None:
    """Labels videos with the real networks, and prints the figures."""
    frames, height, width = args.size
    options = [f"cut.frames={frames}", f"cut.min_frames={frames}", f"cut.height={height}", f"cut.width={width}"]
    settings = [f"--set={option}" for option in options] + extra_args
    name = ["open", *re.findall(r"--recipe[= ](\S+)", " ".join(settings))][-1]
    planned = pools.workers(annotate_recipe(name, re.findall(r"--set[= ](\S+)", " ".join(settings))), None)
    workers = 1 if "--inline" in settings else sum("annotate" in worker.kinds for worker in planned)
    num_gpus = max(count_gpus(planned), 1)
    num_clips = args.clips or ROUNDS * workers

    videos = args.videos
    if not videos:
        rgb = scene.clip("follow", frames=frames, height=height, width=width, focal=float(width)).rgb
        videos = _write_copies(codecs.encode_rgb(rgb, 8.0, crf=14), num_clips, folder / "videos")
    with (
        tiny_workers.installed(folder) if args.tiny else contextlib.nullcontext([]) as tiny,
        _Sampler(_read_cpu_load) as cores,
        _Sampler(lambda: read_gpu_load(num_gpus)) as gpus,
    ):
        worldreel("annotate", videos, folder / "out", "--recipe=open", f"--limit={num_clips}", *tiny, *settings)

    networks = "Tiny networks, whose figures mean nothing" if args.tiny else "The real networks"
    print(f"{networks}. {'Your' if args.videos else 'Synthetic'} clips of {frames}x{height}x{width}.")
    steady = _SteadyState.read(folder / "out", workers)
    _print_rows(
        ("Clips per GPU hour", f"{3600 * len(steady.clips) / steady.seconds / num_gpus:,.0f}"),
        ("The GPU is idle, by nvidia-smi", gpus.format_idle_share(steady)),
        ("CPU time beside the networks", f"{steady.per_clip('cpu') - steady.per_clip('network_cpu'):.2f} s a clip"),
        *_describe_host(steady, workers, cores),
    )


def _simulate(args: argparse.Namespace, extra_args: list[str], times: str, recorded: Path, folder: Path) -> None:
    """Replays the recorded clip in every worker, and prints the figures."""
    workers = args.workers or SIMULATED_WORKERS[times]
    num_clips = args.clips or ROUNDS * workers
    videos = _write_copies(codecs.encode_rgb(scene.tiny().rgb, 24.0, crf=14), num_clips + 1, folder / "videos")
    for name in ("replay.log", "finished.txt"):
        (recorded / name).write_text("")
    environment = {
        replayed_worker.FOLDER: str(recorded),
        replayed_worker.SECONDS: str(args.worker_seconds),
        replayed_worker.CLIPS: str(num_clips - workers),
        simulated_networks.TIMES: times,
        simulated_networks.FACTOR: str(args.latency),
    }
    fleet = ("share_networks=true", f"workers={workers}", f"workers_per_gpu={workers}", "attempts=1")
    settings = ("--recipe=embedded", *TINY, *(f"--set=fleet.{option}" for option in fleet), *extra_args)
    with (
        patch.dict(os.environ, environment),
        patch.object(pools, "_WORKER", f"{replayed_worker.__name__}:ReplayedWorker"),
        patch.object(pools, "_NETWORKS", f"{simulated_networks.__name__}:load_networks"),
        _Sampler(_read_cpu_load) as cores,
    ):
        worldreel("annotate", videos, folder / "out", *settings)

    latencies = vars(simulated_networks.LATENCIES[times])
    one_clip = simulated_networks.read_passes(recorded / "recording.log")
    geometry_s = args.latency * sum(one.count * latencies[one.network] for one in one_clip if one.network != "caption")
    print(f"SIMULATION with the {times} times: the device takes {geometry_s:.2f} s for the geometry of a clip.")

    # Clips are counted by the device's work, so that those in progress count in part.
    steady = _SteadyState.read(folder / "out", workers, limit=num_clips)
    passes = simulated_networks.read_passes(recorded / "replay.log")
    busy_s = sum(one.seconds_between(steady.began, steady.ended) for one in passes)
    caption_s = sum(one.seconds_between(steady.began, steady.ended) for one in passes if one.network == "caption")
    clips_done = (busy_s - caption_s) / geometry_s
    _print_rows(
        ("Clips per GPU hour", f"{3600 * clips_done / steady.seconds:,.0f}"),
        ("The device is idle", f"{1 - busy_s / steady.seconds:.0%}"),
        ("The device waits for the host", f"{(steady.seconds - busy_s) / clips_done:.2f} s a clip"),
        ("Captions block the device", f"{caption_s / clips_done:.2f} s a clip"),
        *_describe_host(steady, workers, cores),
    )


def _write_copies(video: bytes, count: int, folder: Path) -> Path:
    folder.mkdir(parents=True)
    for index in range(count):
        (folder / f"{index}.mp4").write_bytes(video)
    return folder


def _describe_host(steady: _SteadyState, workers: int, cores: _Sampler) -> list[tuple[str, str]]:
    """Returns the figures that real and simulated runs measure alike, mostly from the journal."""
    rows = []
    if busy_s := steady.per_clip("network_wall"):
        idle_s = steady.per_clip("network_idle")
        rows.append(("The networks run for", f"{busy_s:.2f} s a clip, with their transfers and conversions"))
        rows.append(("The networks are idle", f"{idle_s / (idle_s + busy_s):.0%}"))
    if "network_stalled" in steady.clips[0]:
        rows.append(("Idle although a call is waiting", f"{steady.per_clip('network_stalled'):.2f} s a clip"))
    rows.append(("The cores are idle", cores.format_idle_share(steady)))
    rows.append(
        ("Measured", f"{number(len(steady.clips), 'clip')} of {number(workers, 'worker')} in {steady.seconds:.0f} s")
    )
    return rows


def _print_rows(*rows: tuple[str, str]) -> None:
    for title, value in rows:
        print(f"  {title:<34}{value}", flush=True)


if __name__ == "__main__":
    main()
