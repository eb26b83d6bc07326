"""Annotates on a small cluster whose hosts and network fail. Part of `make chaos`.

The scheduler runs outside the cluster, and works from bucket to bucket. Meanwhile a worker host dies, another joins
late, a third loses its network twice, and the head is restarted. Finally the scheduler's host dies, and the job resumes
on another. Nothing may be lost, no clip blamed, and the bytes are those of one machine.

    python -m tests.hosts.cluster [VIDEOS]      # as root; exit status 0 only if all of that holds
    python -m tests.hosts.cluster short         # only one host dies
"""

import json
import subprocess
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.hosts import hosts
from tests.hosts.hosts import ROOT, BucketServer, Host, wait_until

KIT = ROOT / "tests" / "support" / "workers"


class Annotation:
    """Annotates the same videos on one machine and on a cluster, so that the results can be compared.

    Each video gives two clips, and each clip takes two seconds.
    """

    def __init__(self, store: BucketServer, num_videos: int, videos_per_shard: int) -> None:
        """Generates the test videos, and uploads them to the bucket."""
        from tests.support.workers import quick
        from worldreel.shared import files

        self.num_videos = num_videos
        self.num_batches = -(-num_videos // videos_per_shard)
        self._store = store
        self._options = {"videos_per_shard": videos_per_shard}
        self._scheduler: subprocess.Popen[bytes]
        with tempfile.TemporaryDirectory() as folder:
            for seed in range(num_videos):
                video = quick.video(Path(folder) / f"nap_{seed:03d}.mp4", seed)
                files.write_whole(f"s3://store/in/{video.name}", video.read_bytes())

    def on_one_machine(self, host: Host, workers: int) -> "subprocess.Popen[bytes]":
        return self._start(host, "calm", workers)

    def on_cluster(self, scheduler: Host, head: Host) -> None:
        """Starts or resumes the annotation on the Ray cluster of `head`, from the host `scheduler`."""
        self._scheduler = self._start(scheduler, "out", 2, f"ray://{head.address}:10001")

    def begins(self) -> None:
        """Waits until clips are being annotated."""
        from worldreel.shared import files

        wait_until(lambda: files.exists("s3://store/out/artifacts") or self._scheduler.poll() is not None)

    def reaches(self, share: float) -> None:
        """Waits until this share of the shards is committed."""
        wait_until(lambda: self._committed() >= share * self.num_batches)
        print(f"{time.strftime('%T')} {share:.0%} done: ", end="", flush=True)

    def ends_well(self) -> None:
        """Waits for the cluster run, and asserts that no clip failed and that its shards equal those of one machine."""
        from worldreel.shared import files, shards

        assert self._scheduler.wait(hosts.PATIENCE_S) == 0, "the run failed"
        rows = shards.read_index("s3://store/out").to_pylist()
        assert Counter(row["status"] for row in rows) == {"annotated": 2 * self.num_videos}
        assert not files.exists("s3://store/out/failures"), "a clip was blamed"

        reference_shards, cluster_shards = (
            {uri.rpartition("/")[2]: files.read_bytes(uri) for uri in files.list_files(f"s3://store/{out}/shards")}
            for out in ("calm", "out")
        )
        assert cluster_shards == reference_shards, "the bytes differ from those of one machine"
        print(f"{len(rows)} clips, nothing lost, no clip blamed, the same bytes as on one machine")

    def _start(self, host: Host, out: str, workers: int, *address: str) -> "subprocess.Popen[bytes]":
        options = json.dumps(self._options | {"workers": workers})
        command = (sys.executable, str(KIT / "quick.py"), "s3://store/in", f"s3://store/{out}", options, *address)
        return host.start(*command, PYTHONPATH=str(ROOT), **self._store.environment)

    def _committed(self) -> int:
        from worldreel.shared import files

        assert self._scheduler.poll() is None, f"the run ended early, with exit status {self._scheduler.poll()}"
        if not files.exists("s3://store/out/shards"):
            return 0
        return len(list(files.list_files("s3://store/out/shards", ("-00.parquet",))))


def short(store: BucketServer) -> None:
    """Kills a worker host during annotation, and checks that the Ray head finishes the job with the same result."""
    run = Annotation(store, 2, videos_per_shard=1)
    scheduler = Host("scheduler", 21)
    worker = Host("worker", 12)
    reference_run = run.on_one_machine(scheduler, workers=1)
    head = hosts.start_head(cpus=1)
    worker.join(head)
    assert reference_run.wait(hosts.PATIENCE_S) == 0, "one machine alone failed"

    run.on_cluster(scheduler, head)
    run.begins()
    worker.die()
    run.ends_well()


def through_everything(store: BucketServer, num_videos: int) -> None:
    """Checks that annotation survives network outages and the loss of a worker, the Ray head and the scheduler."""
    run = Annotation(store, num_videos, videos_per_shard=4)
    scheduler = Host("scheduler", 21)
    assert run.on_one_machine(scheduler, workers=8).wait() == 0, "one machine alone failed"
    print("one machine is done", flush=True)

    head = hosts.start_head()
    first, second, late = (Host(name, number) for number, name in enumerate(("first", "second", "late"), 12))
    first.join(head)
    second.join(head)
    run.on_cluster(scheduler, head)

    run.reaches(0.1)
    first.die()
    late.join(head)
    print("a host has died, another joins", flush=True)

    run.reaches(0.25)
    second.cut_off(5)
    print("a host was cut off for 5 seconds", flush=True)
    run.reaches(0.4)
    second.cut_off(60)
    print("a host was cut off for a minute", flush=True)

    run.reaches(0.6)
    head.die()
    head = hosts.start_head()
    print("the head was started anew", flush=True)

    run.reaches(0.8)
    scheduler.die()
    run.on_cluster(Host("elsewhere", 22), head)
    print("the scheduler's host has died, another resumes", flush=True)

    run.ends_well()


if __name__ == "__main__":
    chosen = (sys.argv[1:] or ["100"])[0]
    hosts.main(short if chosen == "short" else lambda store: through_everything(store, int(chosen)))
