"""Makes the examples of docs/clusters.md small enough for a CPU, and provides their inputs and expected results."""

import functools
import os
import re
import shlex
import shutil
import subprocess
import time
from pathlib import Path

from tests.hosts import example
from tests.hosts.hosts import DISK, ROOT, Host
from tests.support import scene
from tests.support.command import KNOWN_FOCAL, SMALL
from tests.support.servers import minio
from worldreel.shared import files
from worldreel.shared.shards import codecs

BUCKET = "s3://bucket"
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


def read_commands(heading: str, folder: str = BUCKET) -> list[str]:
    """Returns the commands of a section of the cluster guide, scaled down for a CPU. They write below `folder`."""
    commands = []
    for command in example.read_commands(heading):
        command = command.replace("--nodes=4", "--nodes=2").replace("--gpus-per-node=8", "--gpus-per-node=1")
        command = re.sub(f"{BUCKET}(?!/videos)", folder, command)
        added_options = [options for words, options in SMALLER.items() if words in command]
        commands.append(" ".join([command, *added_options]))
    return commands


def build_environment(key: dict[str, str]) -> dict[str, str]:
    """Returns the environment variables of a user with this key for the bucket."""
    store = {name: os.environ[name] for name in ("AWS_ENDPOINT_URL", "AWS_EC2_METADATA_DISABLED")}
    return store | key | {"PYTHONPATH": str(ROOT), "HF_HUB_OFFLINE": "1"}


def call(host: Host, key: dict[str, str], command: str, status: int = 0) -> str:
    """Runs a shell command on a host with the S3 credentials `key`, asserts its exit status, and returns its output."""
    process = host.start("sh", "-c", f"cd {DISK}; {command} 2>&1", stdout=subprocess.PIPE, **build_environment(key))
    output = process.communicate()[0].decode()
    print(f"{time.strftime('%T')} $ {command}\n{output}", flush=True)
    assert process.returncode == status, command
    return output


def write_inputs() -> None:
    """Writes four synthetic videos, a first frame, and a tiny Wan 2.2 with random weights."""
    from tests.support.training import tiny_bases

    for seed in range(4):
        clip = scene.clip("follow", frames=27, height=96, width=128, focal=120.0, seed=seed)
        files.write_whole(f"{BUCKET}/videos/{seed}.mp4", codecs.encode_rgb(clip.rgb[::3].copy(), 24.0, crf=14))
    shutil.copy(ROOT / "train" / "weights" / "rooms" / "room.png", Path(DISK, "first_frame.png"))
    tiny_bases.write("wan-2.2", Path(DISK, "wan"))


@functools.cache
def label_without_cluster() -> str:
    """Labels and curates the videos on one undisturbed machine, and returns the dataset folder."""
    folder = f"{BUCKET}/expected"
    laptop = Host("laptop", 30)
    for command in read_commands(example.RAY, folder):
        if command.startswith(("worldreel annotate", "worldreel curate")) and "--dry-run" not in command:
            call(laptop, minio.CREDENTIALS, command.replace("--address auto", "--set fleet.workers=1"))
    return f"{folder}/out"


def check_dataset(dataset_folder: str) -> None:
    """Checks that no clip failed, and that the shards have the same bytes as those of one undisturbed machine."""
    assert not files.exists(f"{dataset_folder}/failures")
    assert _read_shards(dataset_folder) == _read_shards(label_without_cluster())


def _read_shards(dataset_folder: str) -> dict[str, bytes]:
    return {uri.rpartition("/")[2]: files.read_bytes(uri) for uri in files.list_files(f"{dataset_folder}/shards")}


def take_generated_clip() -> None:
    """Checks that a video was generated, and frees its folder for the next example."""
    assert list(Path(DISK, "new").rglob("*.mp4"))
    shutil.rmtree(Path(DISK, "new"))
