"""A head that a test starts asks no metadata address. The function that would ask is replaced in the head."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

INTERCEPT = """
import pathlib, sys

if any(word.endswith("dashboard.py") for word in sys.orig_argv):
    from ray._common.usage import usage_lib

    folder = pathlib.Path(__file__).parent
    usage_lib.get_cloud_from_metadata_requests = (folder / "asked").touch
    describe = usage_lib.get_cluster_config_to_report

    def watched(path):
        found = describe(path)
        (folder / "decided").touch()
        return found

    usage_lib.get_cluster_config_to_report = watched
"""
START = """
import pathlib, sys, time
from tests.support import ray_home

ray_home.enter()
import ray

ray.init(address="local", include_dashboard=False, object_store_memory=80_000_000, _node_ip_address="127.0.0.1")
while not pathlib.Path(sys.argv[1], "decided").exists():
    time.sleep(0.1)
"""


@pytest.mark.slow
def test_local_ray_head_queries_no_cloud_metadata_service_and_adds_no_config_to_home(tmp_path: Path) -> None:
    usage_lib = pytest.importorskip("ray._common.usage.usage_lib")
    assert hasattr(usage_lib, "get_cloud_from_metadata_requests")
    (tmp_path / "sitecustomize.py").write_text(INTERCEPT)
    environment = os.environ | {"HOME": str(tmp_path), "PYTHONPATH": f"{tmp_path}:{os.environ['PYTHONPATH']}"}
    environment["RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER"] = "0"  # it then listens only on 127.0.0.1

    subprocess.run(
        [sys.executable, "-c", START, tmp_path], cwd=Path(__file__).parents[3], env=environment, check=True, timeout=600
    )

    assert not (tmp_path / "asked").exists()
    assert not (tmp_path / "ray_bootstrap_config.yaml").exists()
