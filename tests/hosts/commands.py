"""The commands that the docs name for clusters, on two hosts that share a bucket and one disk: `make chaos`.

python -m tests.hosts.commands      # as root; exit status 0 only if all of them do what they say
"""

import subprocess

from tests.hosts import hosts
from tests.hosts.hosts import DISK, BucketServer, Host, wait_until


def run(store: BucketServer) -> None:
    """Annotates, audits, curates and trains on a Ray cluster of simulated hosts, and asserts that each succeeds."""
    from tests.support import scene
    from tests.support.command import ONE_STEP_EACH, SMALL
    from worldreel.shared import files, shards
    from worldreel.shared.shards import codecs

    for seed in (0, 1):
        clip = scene.clip("follow", frames=60, height=96, width=128, focal=120.0, seed=seed)
        # every third frame: with less parallax, no clip gets a depth
        files.write_whole(f"s3://store/in/{seed}.mp4", codecs.encode_rgb(clip.rgb[::3].copy(), 24.0, crf=14))

    head = hosts.start_head()
    first = Host("first", 12)
    second = Host("second", 13)
    address = f"{head.address}:6379"
    for worker in (first, second):
        worker.join(head)

    def worldreel(host: Host, *arguments: str, may_fail: bool = False) -> str:
        process = host.start("worldreel", *arguments, stdout=subprocess.PIPE, **store.environment)
        output = process.communicate(timeout=hosts.PATIENCE_S)[0].decode()
        print(f"$ worldreel {' '.join(arguments)}\n{output}", flush=True)
        assert may_fail or process.returncode == 0, arguments
        return output

    elsewhere = Host("elsewhere", 21)
    check = ("tools", "check-cluster", "--address", f"ray://{head.address}:10001", "--out", "s3://store/out")
    wait_until(lambda: worldreel(elsewhere, *check, may_fail=True).count(": ready") == 2)
    worldreel(elsewhere, "annotate", "s3://store/in", "s3://store/out", "--recipe", "embedded", *SMALL, *check[2:4])
    assert len(shards.read_index("s3://store/out")) == 4
    worldreel(first, "evaluate", "audit", "s3://store/out", "s3://store/report", "--address", address)
    worldreel(first, "curate", "s3://store/out", "--set=keep=flag")

    options = ("--recipe", "rooms", *ONE_STEP_EACH, "--set=batch=2", "--set=parallel.micro_batch=1")
    two_ranks = ("--ranks", "2", "--address", address)  # each has one CPU, for one rank
    worldreel(first, "train", "s3://store/out", f"{DISK}/run", *options, *two_ranks)
    worldreel(first, "train", "s3://store/out", "s3://store/run", *options, *two_ranks)
    assert "complete" in worldreel(elsewhere, "status", "s3://store/run")


if __name__ == "__main__":
    hosts.main(run)
