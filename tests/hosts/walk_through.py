"""Runs the two examples of docs/clusters.md on Ray and MinIO: `make walk-through`.

Each command runs as the page has it, followed by options that make it small enough for a CPU. The Slurm example runs
first, undisturbed, and writes to other folders. During the Ray example, one of two machines breaks and the credentials
expire. Both examples must give the same shards. The test takes over 15 minutes, which is the shortest life of credentials.
"""

import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from pathlib import Path

from tests.hosts import example, hosts
from tests.hosts.hosts import DISK, ROOT, Host
from tests.support import scene
from tests.support.command import KNOWN_FOCAL, SMALL
from tests.support.servers import minio
from worldreel.shared import files
from worldreel.shared.shards import codecs

KEY_SECONDS = 900
WITHOUT_NETWORKS = (
    "--set flow.kind=dis --set depth.kind=multiview --set motion.objects=none --set motion.gpus=0 "
    "--set caption.kind=none"
)
TINY_WAN = (
    f"--set model.base={DISK}/wan --set model.decoder=tiny --set 'sizes=[{{frames: 9, height: 32, width: 64}}]' "
    "--set phases.0.steps=1 --set phases.1.steps=1 --set phases.2.steps=1 --set batch=2 --set reading.workers=0"
)
SMALLER = {
    "--recipe open": f"{WITHOUT_NETWORKS} --set fleet.storage_patience_s=10",
    "--limit": f"--limit 1 {shlex.join((*SMALL, KNOWN_FOCAL))}",
    "--recipe wan-2.2": TINY_WAN,
    "--ranks": "--ranks 2",
    "worldreel generate": "--steps 1",
}
"""The options that are appended to each command which contains the key."""

_RUN_AFTER_OPTIONS = 'while [[ $1 == --* ]]; do shift; done; exec {}"$@"'
SLURM_PROGRAMS = {
    "sbatch": _RUN_AFTER_OPTIONS.format(f"bash {ROOT}/"),
    "srun": _RUN_AFTER_OPTIONS.format(""),
    "scontrol": "echo 127.0.0.1",
    "ray": '[[ $1 == symmetric-run ]] || exit 0; unset RAY_AUTH_MODE; while [[ $1 != -- ]]; do shift; done; "${@:2}"',
}
"""Scripts that run a job on the calling host. The job's `ray symmetric-run` uses the cluster that is running already."""
SLURM_JOB = {
    "SLURM_JOB_NODELIST": "head",
    "SLURM_JOB_NUM_NODES": "1",
    "SLURM_JOB_ID": "1",
    "PET_LOCAL_ADDR": "127.0.0.1",
}


def read_commands(heading: str) -> list[str]:
    return [
        " ".join([command, *(options for words, options in SMALLER.items() if words in command)])
        for command in example.read_commands(heading)
    ]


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


def write_inputs(bucket: str) -> None:
    from tests.support.training import tiny_bases

    for seed in range(4):
        clip = scene.clip("follow", frames=27, height=96, width=128, focal=120.0, seed=seed)
        files.write_whole(f"{bucket}/videos/{seed}.mp4", codecs.encode_rgb(clip.rgb[::3].copy(), 24.0, crf=14))
    shutil.copy(ROOT / "train" / "weights" / "rooms" / "room.png", Path(DISK, "first_frame.png"))
    tiny_bases.write("wan-2.2", Path(DISK, "wan"))


def take_generated_clip() -> None:
    """Checks that a video was generated, and frees its folder for the next example."""
    assert list(Path(DISK, "new").rglob("*.mp4"))
    shutil.rmtree(Path(DISK, "new"))


def run_slurm_example(head: Host) -> None:
    programs = Path(DISK, "slurm")
    for name, code in SLURM_PROGRAMS.items():
        files.write_whole(programs / name, f"#!/bin/bash\n{code}\n".encode())
        (programs / name).chmod(0o755)
    path = f"{programs}:{Path(sys.executable).parent}:{os.environ['PATH']}"
    for command in read_commands(example.SLURM):
        elsewhere = re.sub("bucket/(out|run)", r"bucket/slurm-\1", command)
        call(head, minio.CREDENTIALS | SLURM_JOB | {"PATH": path}, elsewhere)
    take_generated_clip()


def run_ray_example(head: Host, key: dict[str, str], expiring_key: dict[str, str], expires_at: float) -> None:
    fetch, check, trial, status, look, forecast, everything, *rest = read_commands(example.RAY)
    call(head, key, fetch)
    assert call(head, key, check).count(": ready") == 2
    started_at = time.monotonic()
    call(head, key, trial)
    trial_s = time.monotonic() - started_at
    call(head, key, status)
    call(head, key, look)
    assert "with 2 workers" in call(head, key, forecast)

    broken_library = Path(DISK, "libraries", "cv2.py")
    files.write_whole(broken_library, b"raise ImportError('libGL.so.1: cannot open it')")
    time.sleep(max(expires_at - time.monotonic() - trial_s / 2, 0.0))
    assert "has expired" in call(head, expiring_key, everything, status=1)
    assert "The machine bad gets no more tasks" in call(head, key, everything)
    broken_library.unlink()
    for command in rest:
        call(head, key, command)
    take_generated_clip()


def walk(endpoint: str) -> None:
    bucket = minio.create_bucket(endpoint, "bucket")
    key = minio.limited_key(endpoint, bucket, 7200)
    expiring_key = minio.limited_key(endpoint, bucket, KEY_SECONDS)
    expires_at = time.monotonic() + KEY_SECONDS
    write_inputs(bucket)
    head = hosts.start_head()
    Host("good", 12).join(head)
    Host("bad", 13).join(head, PYTHONPATH=f"{DISK}/libraries")
    run_slurm_example(head)
    run_ray_example(head, key, expiring_key, expires_at)
    assert read_shards("out") == read_shards("slurm-out")
    assert not files.exists(f"{bucket}/out/failures")
    print("Both examples generated a clip, and their shards have the same bytes.", flush=True)


def run(_: hosts.BucketServer) -> None:
    with minio.serve(hosts.BRIDGE) as endpoint:
        os.environ["AWS_ENDPOINT_URL"] = endpoint
        walk(endpoint)


if __name__ == "__main__":
    hosts.main(run)
