"""Starts Ray on this machine without the processes that no test needs, each of which takes a second or two."""

import contextlib
from collections.abc import Iterator
from typing import Any

import pytest


@contextlib.contextmanager
def lean() -> Iterator[None]:
    """Makes a head that starts in the block do without its dashboard, autoscaler, metrics and idle workers."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("RAY_ENABLE_WINDOWS_OR_OSX_CLUSTER", "0")  # all of it stays on 127.0.0.1
        patch.setattr("ray._private.ray_constants.ENABLE_RAY_CLUSTER", False)  # an earlier test may have imported Ray
        for option in ("enable_worker_prestart", "prestart_worker_first_driver", "enable_metrics_collection"):
            patch.setenv(f"RAY_{option}", "0")
        for service in ("api_server", "monitor"):
            patch.setattr(f"ray._private.node.Node.start_{service}", lambda *_, **__: None)
        yield


@contextlib.contextmanager
def serve(**options: Any) -> Iterator[str]:
    """Starts a cluster with two CPUs, and yields its address. `options` are those of Ray's head node."""
    with lean():
        from ray.cluster_utils import Cluster

        head = {"num_cpus": 2, "object_store_memory": 80_000_000, "include_log_monitor": False}
        cluster = Cluster(initialize_head=True, head_node_args=head | options)
        try:
            yield cluster.address
        finally:
            cluster.shutdown()


@contextlib.contextmanager
def for_datasets(object_store_bytes: int = 80_000_000) -> Iterator[Any]:
    """Starts Ray in this process, and yields its module. Datasets run one task at a time, so they keep their order.

    Two more CPUs are there for the workers of Ray Train.
    """
    with lean():
        import ray.data

        context = ray.data.DataContext.get_current()
        context.execution_options.resource_limits = ray.data.ExecutionResources.for_limits(cpu=1)
        context.enable_progress_bars = False
        options = {"include_dashboard": False, "_node_ip_address": "127.0.0.1"}
        ray.init(address="local", num_cpus=3, object_store_memory=object_store_bytes, **options)
        try:
            yield ray
        finally:
            ray.shutdown()
