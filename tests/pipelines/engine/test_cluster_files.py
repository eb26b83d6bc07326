"""`cluster.yaml` and `kuberay.yaml`, as Ray's own code reads them. moto plays AWS."""

import json
import re
from pathlib import Path

import pytest
import yaml
from ray.autoscaler._private.util import prepare_config, validate_config

from worldreel.pipelines.annotate import pools
from worldreel.pipelines.recipes import annotate_recipe

PIPELINES = Path(__file__).parents[3] / "pipelines"


def assert_the_documented_run_fits(name, node_types):
    """Checks that the workers of a cluster file's example command fit its GPU nodes. Otherwise, Ray adds no node."""
    workers = pools.workers(
        annotate_recipe("open", re.findall(r"--set (fleet\S+)", (PIPELINES / name).read_text())), []
    )
    groups = {worker.group: worker.networks for worker in workers}
    gpu = node_types["gpu"]
    assert len(groups) <= gpu["max_workers"]
    assert all(
        group.cpus <= gpu["resources"]["CPU"] and group.gpus <= gpu["resources"]["GPU"] for group in groups.values()
    )


def aws_cluster():
    cluster = prepare_config(yaml.safe_load((PIPELINES / "cluster.yaml").read_text()))
    validate_config(cluster)
    return cluster


def test_the_autoscaler_on_aws_gets_its_packages_in_its_own_environment():
    cluster = aws_cluster()
    commands = cluster["head_setup_commands"] + cluster["worker_setup_commands"]
    assert set(re.findall(r"\S*pip install", " ".join(commands))) == {".venv/bin/pip install"}
    assert any(re.search("pip install .* boto3", command) for command in cluster["head_setup_commands"])
    assert_the_documented_run_fits("cluster.yaml", cluster["available_node_types"])


def test_kuberay_config_is_accepted_by_the_autoscaler_and_gives_every_pod_the_bucket_secret():
    from ray.autoscaler._private.kuberay.autoscaling_config import _derive_autoscaling_config_from_ray_cr

    cluster = yaml.safe_load((PIPELINES / "kuberay.yaml").read_text())
    cluster["metadata"]["namespace"] = "default"
    node_types = _derive_autoscaling_config_from_ray_cr(cluster)["available_node_types"]

    assert node_types["headgroup"]["resources"]["CPU"] == 0
    assert_the_documented_run_fits("kuberay.yaml", node_types)
    for group in (cluster["spec"]["headGroupSpec"], *cluster["spec"]["workerGroupSpecs"]):
        assert group["template"]["spec"]["containers"][0]["envFrom"] == [{"secretRef": {"name": "buckets"}}]


def test_cluster_configs_and_dockerfile_install_the_pinned_package_versions():
    root = PIPELINES.parent
    for file in (PIPELINES / "cluster.yaml", root / "Dockerfile"):
        installations = re.findall("pip install .*", file.read_text())
        assert installations
        assert all("constraints/cpu.txt" in line for line in installations)

    version = yaml.safe_load((PIPELINES / "kuberay.yaml").read_text())["spec"]["rayVersion"]
    assert f"ray=={version}" in (root / "constraints/cpu.txt").read_text().splitlines()


@pytest.mark.release
@pytest.mark.filterwarnings("default")
def test_aws_cluster_config_launches_head_and_worker_nodes_in_a_mocked_account(tmp_path, monkeypatch):
    """moto does not resolve the image's alias, and enforces no permissions."""
    import boto3
    from moto import mock_aws
    from ray.autoscaler._private.aws.config import bootstrap_aws
    from ray.autoscaler._private.aws.node_provider import AWSNodeProvider

    monkeypatch.setenv("HOME", str(tmp_path))
    monkeypatch.setenv("AWS_EC2_METADATA_DISABLED", "true")
    monkeypatch.setattr("time.sleep", lambda _: None)

    with mock_aws(config={"iam": {"load_aws_managed_policies": True}}):
        monkeypatch.delenv("AWS_ENDPOINT_URL")  # moto answers in this process, but only for the usual endpoints
        cluster = bootstrap_aws(aws_cluster())
        instructions = (PIPELINES / "cluster.yaml").read_text().replace("#", "")
        role, policy = re.findall(r"--role-name (\S+) .*?--policy-document '(.*?)'", instructions, re.S)[0]
        boto3.client("iam").put_role_policy(
            RoleName=role, PolicyName="test", PolicyDocument=json.dumps(json.loads(policy))
        )

        provider = AWSNodeProvider(cluster["provider"], cluster["cluster_name"])
        for name, node_type in cluster["available_node_types"].items():
            kind = "head" if name == cluster["head_node_type"] else "worker"
            tags = {"ray-node-type": kind, "ray-user-node-type": name, "ray-launch-config": name}
            assert len(provider.create_node(node_type["node_config"], tags, 1)) == 1
