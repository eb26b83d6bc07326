"""A small cluster of hosts on this machine. `make chaos` subjects it to many more failures."""

import subprocess
import sys

import pytest

from tests.support.commits import ROOT


@pytest.mark.release  # `test_cluster` loses an actor of a real cluster, and `test_run` what was under work in it
def test_cluster_annotation_loses_no_clip_when_a_host_dies() -> None:
    pytest.importorskip("grpc")
    command = [sys.executable, "-m", "tests.hosts.cluster", "short"]

    process = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    if "not tried" in process.stdout:
        pytest.skip(process.stdout.strip())

    assert process.returncode == 0, process.stderr
    assert "nothing lost, no clip blamed, the same bytes as on one machine" in process.stdout
