"""The commands of docs/bucket-to-model.md on Ray and MinIO, with the policy of docs/buckets.md: `make walk-through`.

One of two machines breaks after the check, and the key expires. The tars must be those of an undisturbed run. Recipes
and sizes are those that a CPU can run. It takes over 15 minutes, which is the shortest life of a key.
"""

import os
import re
import shlex
import subprocess
import time
from pathlib import Path

from tests.hosts import hosts
from tests.hosts.hosts import DISK, ROOT, Host
from tests.support import scene
from tests.support.command import KNOWN_FOCAL, ONE_STEP_EACH, SMALL
from tests.support.servers import minio
from worldreel.shared import files
from worldreel.shared.shards import codecs

KEY_SECONDS = 900
SMALLER = {
    "out --recipe open": f"out --recipe embedded {shlex.join((*SMALL, KNOWN_FOCAL))}",
    "--recipe open": "--recipe embedded",
    "--limit 20": "--limit 1",
    "fleet.workers=32": "fleet.workers=2 --set fleet.storage_patience_s=10",
    "curate s3://bucket/out": "curate s3://bucket/out --set keep=flag",
    "--recipe paper": f"--recipe tiny {shlex.join(ONE_STEP_EACH)} --set batch=2 --set parallel.micro_batch=1",
    "--ranks 8": "--ranks 2",
    "first_frame.png": f"{ROOT}/train/weights/rooms/room.png --steps 1",
}


def read_commands() -> list[str]:
    page = (ROOT / "docs" / "bucket-to-model.md").read_text()
    for written, smaller in SMALLER.items():
        page = page.replace(written, smaller)
    return [line.partition(" #")[0].strip() for line in re.findall(r"^worldreel .*", page, re.MULTILINE)]


def call(host: Host, key: dict[str, str], command: str, status: int = 0) -> str:
    """Returns what the command prints. Raises AssertionError unless it ends with this status."""
    variables = {name: os.environ[name] for name in ("AWS_ENDPOINT_URL", "AWS_EC2_METADATA_DISABLED")}
    variables |= key | {"PYTHONPATH": str(ROOT), "HF_HUB_OFFLINE": "1"}
    process = host.start("sh", "-c", f"cd {DISK}; {command} 2>&1", stdout=subprocess.PIPE, **variables)
    said = process.communicate()[0].decode()
    print(f"{time.strftime('%T')} $ {command}\n{said}", flush=True)
    assert process.returncode == status, command
    return said


def read_shards(out: str) -> dict[str, bytes]:
    return {uri.rpartition("/")[2]: files.read_bytes(uri) for uri in files.list_files(f"s3://bucket/{out}/shards")}


def walk(endpoint: str) -> None:
    bucket = minio.create_bucket(endpoint, "bucket")
    key = minio.limited_key(endpoint, bucket, 7200)
    expiring = minio.limited_key(endpoint, bucket, KEY_SECONDS)
    expires = time.monotonic() + KEY_SECONDS
    for seed in range(4):
        clip = scene.clip("follow", frames=27, height=96, width=128, focal=120.0, seed=seed)
        files.write_whole(f"{bucket}/videos/{seed}.mp4", codecs.encode_rgb(clip.rgb[::3].copy(), 24.0, crf=14))
    fetch, trial, check, status, look, forecast, everything, *rest = read_commands()
    desk = Host("desk", 21)
    call(desk, key, fetch)
    for command in (trial, everything):
        call(
            desk, minio.CREDENTIALS, command.replace("bucket/out", "bucket/calm").replace("--address auto", "--inline")
        )

    head = hosts.start_head()
    good = Host("good", 12)
    bad = Host("bad", 13)
    good.join(head)
    bad.join(head, PYTHONPATH=f"{DISK}/libraries")
    began = time.monotonic()
    call(head, key, trial)
    trial_s = time.monotonic() - began
    for command in (check, status, look, forecast):
        call(head, key, command)

    files.write_whole(Path(DISK, "libraries", "cv2.py"), b"raise ImportError('libGL.so.1: cannot open it')")
    time.sleep(max(expires - time.monotonic() - trial_s / 2, 0.0))
    assert "the key in AWS_ACCESS_KEY_ID has expired" in call(head, expiring, everything, status=1)
    assert "the machine bad is left out" in call(head, key, everything)
    for host in (good, bad, head):
        host.die()
    assert read_shards("out") == read_shards("calm")
    assert not files.exists(f"{bucket}/out/failures")
    print("the tars have the bytes of an undisturbed run", flush=True)
    for command in rest:
        call(desk, key, command)


def run(_: hosts.BucketServer) -> None:
    with minio.serve(hosts.BRIDGE) as endpoint:
        os.environ["AWS_ENDPOINT_URL"] = endpoint
        walk(endpoint)


if __name__ == "__main__":
    hosts.main(run)
