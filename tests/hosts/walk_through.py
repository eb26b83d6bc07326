"""Runs the examples of docs/clusters.md on real Slurm, Ray and MinIO: `make walk-through`.

Each command runs as the page has it, with changes that make it small enough for a CPU. The arguments name the
scenarios to run, by default all. Everything runs in the namespaces of `hosts.main`, which have no route out.
"""

import os
import sys
import time
from pathlib import Path

from tests.hosts import example, hosts, slurm_launches, slurm_scenarios, small_example
from tests.hosts.hosts import DISK, Host
from tests.hosts.small_example import BUCKET, call
from tests.support.servers import minio
from worldreel.shared import files

KEY_SECONDS = 900
"""The shortest life that temporary credentials can have."""


def run_ray_example() -> None:
    """Runs the Ray example, during which one of two machines breaks and the credentials expire."""
    endpoint = os.environ["AWS_ENDPOINT_URL"]
    key = minio.limited_key(endpoint, BUCKET, 7200)
    expiring_key = minio.limited_key(endpoint, BUCKET, KEY_SECONDS)
    expires_at = time.monotonic() + KEY_SECONDS
    head = hosts.start_head()
    Host("good", 12).join(head)
    Host("bad", 13).join(head, PYTHONPATH=f"{DISK}/libraries")

    fetch, check, trial, status, look, forecast, everything, *rest = small_example.read_commands(example.RAY)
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

    small_example.take_generated_clip()
    small_example.check_dataset(f"{BUCKET}/out")


SCENARIOS = slurm_launches.SCENARIOS | slurm_scenarios.SCENARIOS | {"ray": run_ray_example}


def run_scenarios(names: list[str]) -> None:
    """Starts MinIO, writes the example inputs, and runs the named cluster scenarios."""
    with minio.serve(hosts.BRIDGE) as endpoint:
        os.environ["AWS_ENDPOINT_URL"] = endpoint
        minio.create_bucket(endpoint, "bucket")
        small_example.write_inputs()
        for name in names:
            SCENARIOS[name]()
            print(f"The scenario {name} passed.", flush=True)


def main() -> None:
    names = sys.argv[1:] or list(SCENARIOS)
    if unknown_names := [name for name in names if name not in SCENARIOS]:
        sys.exit(f"There is no scenario {unknown_names[0]}. Choose from {', '.join(SCENARIOS)}.")
    if os.geteuid() != 0 and names != ["ray"]:
        sys.exit("Slurm's daemons need root. Run the walk-through as root, or run only the scenario ray.")
    hosts.main(lambda _: run_scenarios(names))


if __name__ == "__main__":
    main()
