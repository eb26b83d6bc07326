"""Finds the address and the network interface at which the other machines of a cluster can reach this one.

A machine's own name cannot be used for that, because Debian and Ubuntu resolve it to 127.0.1.1.
"""

import socket

import psutil

LOOPBACK = "127.0.0.1"


def find_own_address(other_host: str) -> str:
    """Returns the address of this machine on its route to another one. IPv4 is preferred."""
    candidates = socket.getaddrinfo(other_host, 1, type=socket.SOCK_DGRAM)
    family, _, _, _, destination = min(candidates, key=lambda candidate: candidate[0] != socket.AF_INET)
    with socket.socket(family, socket.SOCK_DGRAM) as probe:
        probe.connect(destination)  # for UDP, this chooses a route without sending anything
        return probe.getsockname()[0]


def find_interface(address: str) -> str | None:
    """Returns the name of the network interface that has this address."""
    for name, entries in psutil.net_if_addrs().items():
        if any(entry.address == address for entry in entries):
            return name
    return None


def find_free_port() -> int:
    """Returns a port that is free on all addresses of this machine."""
    with socket.socket() as probe:
        probe.bind(("", 0))
        return probe.getsockname()[1]
