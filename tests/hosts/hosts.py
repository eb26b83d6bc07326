"""Simulates hosts, each with its own name, address, processes, environment, home folder, /tmp and /dev/shm.

They are Linux namespaces, joined by a bridge on which an S3 server listens. The programs of this folder run inside
`main`, so all processes end with them, and no outside address can be reached.
"""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

from tests.support.servers import bucket_server
from tests.support.servers.bucket_server import BucketServer

ROOT = Path(__file__).resolve().parents[2]

PATIENCE_S = 300.0
_NETWORK = "10.77.0"
BRIDGE = f"{_NETWORK}.1"
_AS_ROOT = () if os.geteuid() == 0 else ("--map-root-user",)
_NAMESPACES = ("unshare", *_AS_ROOT, "-nmpf", "--mount-proc", "--kill-child")
_TRIAL = "mount -t tmpfs tmpfs /mnt && ip link add name a type bridge && ip link add name b type veth"
DISK = "/mnt"
_RAY = {
    "RAY_AUTH_TOKEN": "0" * 64,
    "RAY_USAGE_STATS_ENABLED": "0",
    "RAY_CLIENT_SERVER_CHECK_CHANNEL_TIMEOUT_S": "120",
    "RAY_raylet_start_wait_time_s": "120",
    "RAY_health_check_period_ms": "1000",
    "RAY_worker_niceness": "0",  # otherwise workers starve beside other tests
    "OMP_NUM_THREADS": "1",
}
_BOOT = """
cd $1; mount -t tmpfs tmpfs /tmp; mkdir -p $1; mount --no-canonicalize --bind . $1  # the checkout may be in /tmp
mount -t tmpfs -o size=1g tmpfs /dev/shm; mkdir /tmp/home
echo {} > /tmp/home/ray_bootstrap_config.yaml  # see tests/support/ray_home.py
hostname $0; ip link set lo up; echo up
while sleep 1000; do :; done"""


def main(run: Callable[[BucketServer], None]) -> None:
    """Restarts this script in isolated Linux namespaces, and calls `run` there with a local S3 server.

    The server has the bucket `store`. If namespaces are unavailable, it prints a note and runs nothing.
    """
    if os.environ.get("IN_NAMESPACE"):
        _make_network()
        with bucket_server.serve(BRIDGE) as store:
            os.environ |= store.environment
            store.create("store")
            run(store)
    elif subprocess.run(f"{' '.join(_NAMESPACES)} sh -c '{_TRIAL}'", shell=True, capture_output=True).returncode:
        print("hosts: not tried, that needs `ip`, `unshare`, and the right to make networks and mounts")
    else:
        command = [*_NAMESPACES, sys.executable, *sys.orig_argv[1:]]
        os.execvpe(command[0], command, os.environ | {"IN_NAMESPACE": "1"})


def _make_network() -> None:
    """Creates the network bridge and the disk that all simulated hosts share."""
    for command in (
        f"mount -t tmpfs tmpfs {DISK}",
        "ip link set lo up",
        "ip link add bridge type bridge",
        f"ip addr add {BRIDGE}/24 dev bridge",
        "ip link set bridge up",
    ):
        _do(command)


class Host:
    """A simulated cluster machine, made of Linux namespaces, that tests can disconnect or kill."""

    def __init__(self, name: str, number: int) -> None:
        """Creates the host's namespaces, and connects it to the bridge with an IP address that ends in `number`."""
        self.name = name
        self.address = f"{_NETWORK}.{number}"
        boot = ["unshare", "-nmupf", "--mount-proc", "--kill-child", "sh", "-c", _BOOT, name, str(ROOT)]
        self._machine = subprocess.Popen(boot, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL)
        assert self._machine.stdout is not None
        assert self._machine.stdout.readline() == b"up\n"

        _do(f"ip link add {name} type veth peer name eth0 netns {self._machine.pid}")
        _do(f"ip link set {name} master bridge up")
        for words in (f"addr add {self.address}/24 dev eth0", "link set eth0 up"):
            _do(f"nsenter -n -t {self._machine.pid} ip {words}")

    def start(self, *command: str, stdout: int = subprocess.DEVNULL, **environment: str) -> "subprocess.Popen[bytes]":
        """Starts a program on this simulated host. Of the caller's environment, it inherits only PATH."""
        variables = {
            "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
            "HOME": "/tmp/home",
            **_RAY,
            **environment,
        }
        pid = self._machine.pid
        enter_namespaces = ["nsenter", "-n", "-m", "-u", f"--pid=/proc/{pid}/ns/pid_for_children", "-t", str(pid)]
        share_of_cpu = {"start_new_session": True}  # Linux shares it between sessions
        return subprocess.Popen([*enter_namespaces, *command], env=variables, stdout=stdout, cwd="/", **share_of_cpu)

    def start_ray(self, *options: str, **environment: str) -> None:
        """Starts a Ray node on this simulated host, as a service that restarts whenever it exits."""
        ray = (
            "ray",
            "start",
            f"--node-ip-address={self.address}",
            "--object-store-memory=80000000",
            "--include-log-monitor=false",
            "--block",
            *options,
        )
        self.start("sh", "-c", 'while "$@" || true; do sleep 1; done', "sh", *ray, **environment)

    def join(self, head: "Host", **environment: str) -> None:
        """Becomes a worker of the cluster, with one CPU."""
        self.start_ray(f"--address={head.address}:6379", "--num-cpus=1", **environment)

    def cut_off(self, seconds: float) -> None:
        """Disconnects the host from the network, and reconnects it after `seconds`."""
        _do(f"ip link set {self.name} down")
        time.sleep(seconds)
        _do(f"ip link set {self.name} up")

    def die(self) -> None:
        """Kills the host's init process, which ends all of its other processes too."""
        pid = self._machine.pid
        os.kill(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), signal.SIGKILL)
        self._machine.wait()
        subprocess.run(["ip", "link", "del", self.name], capture_output=True)  # often it is gone already


def start_head(cpus: int = 0) -> Host:
    """Starts a host with a Ray head, and waits until it accepts clients. Without CPUs, it runs no workers."""
    head = Host("head", 11)
    head.start_ray("--head", "--port=6379", f"--num-cpus={cpus}", "--include-dashboard=false")
    wait_until(lambda: _answers(head.address, 10001))
    return head


def _answers(host: str, port: int) -> bool:
    with contextlib.suppress(OSError), socket.create_connection((host, port), timeout=1):
        return True
    return False


def wait_until(holds: Callable[[], bool], patience_s: float = PATIENCE_S) -> None:
    end = time.monotonic() + patience_s
    while not holds():
        assert time.monotonic() < end, "nothing happens"
        time.sleep(0.5)


def _do(command: str) -> None:
    subprocess.run(command.split(), check=True)
