"""A small cluster of hosts on this machine. `make chaos` subjects it to many more failures."""

import subprocess
import sys
from pathlib import Path

import pytest


@pytest.mark.release  # `test_cluster` loses an actor of a real cluster, and `test_run` what was under work in it
def test_a_cluster_loses_nothing_when_a_host_dies() -> None:
    pytest.importorskip("grpc")
    script = Path(__file__).with_name("cluster.py")
    done = subprocess.run([sys.executable, script, "short"], capture_output=True, text=True)
    if "not tried" in done.stdout:
        pytest.skip(done.stdout.strip())
    assert done.returncode == 0, done.stderr
    assert "nothing lost, no clip blamed, the same bytes as on one machine" in done.stdout
