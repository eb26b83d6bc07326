"""A head that worldreel starts asks no metadata address. The function that would ask is replaced in the head."""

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
import pathlib, time
from worldreel.pipelines.engine import ray_pool

ray, _ = ray_pool.connect(None)
assert ray.get(ray.remote(lambda: (pathlib.Path.home() / "sitecustomize.py").exists()).remote())
while not (pathlib.Path.home() / "decided").exists():
    time.sleep(0.1)
"""


@pytest.mark.slow
def test_local_ray_head_queries_no_cloud_metadata_service_and_adds_no_config_to_home(tmp_path: Path) -> None:
    usage_lib = pytest.importorskip("ray._common.usage.usage_lib")
    assert hasattr(usage_lib, "get_cloud_from_metadata_requests")
    (tmp_path / "sitecustomize.py").write_text(INTERCEPT)
    environment = os.environ | {"HOME": str(tmp_path), "PYTHONPATH": f"{tmp_path}:{os.environ['PYTHONPATH']}"}
    del environment["RAY_AUTH_TOKEN"]

    subprocess.run([sys.executable, "-c", START], env=environment, check=True, timeout=600)

    assert not (tmp_path / "asked").exists()
    assert not (tmp_path / "ray_bootstrap_config.yaml").exists()
