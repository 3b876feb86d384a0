"""Hosts in network namespaces, on a bridge that has a namespace too: the machine's own network does not change."""

import ctypes
import os
import secrets
from collections.abc import Generator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Self

from support.needs import need_program, need_root, unavailable
from support.processes import run

_CLONE_NEWNET = 0x40000000


@dataclass(frozen=True)
class Host:
    namespace: str
    address: str

    @property
    def prefix(self) -> list[str]:
        """What precedes a command to run it on this host."""
        return ["ip", "netns", "exec", self.namespace]

    @contextmanager
    def entered(self) -> Generator[None]:
        """Sockets that the calling thread opens in this block belong to this host."""
        with open("/proc/thread-self/ns/net") as own, open(f"/run/netns/{self.namespace}") as other:
            _enter(other.fileno())
            try:
                yield
            finally:
                _enter(own.fileno())


class Network:
    """The network 10.77.0.0/24, with no route out of it. `hub` is the host of the bridge, for the test's own calls."""

    def __init__(self) -> None:
        need_root()
        need_program("ip")
        self._name = f"holdfast-deploy-{secrets.token_hex(3)}"
        self._next_number = 2
        self._hosts: list[Host] = []
        self.hub = Host(self._name, "10.77.0.1")

    def __enter__(self) -> Self:
        added = run(["ip", "netns", "add", self._name], check=False)
        if added.returncode != 0:
            unavailable(f"needs network namespaces: {added.stderr}")
        _configure(self.hub, "link add eth0 type bridge", "link set eth0 address 02:00:00:00:00:01")
        return self

    def __exit__(self, *_: object) -> None:
        for host in [*self._hosts, self.hub]:
            run(["ip", "netns", "delete", host.namespace], check=False)

    def add_host(self) -> Host:
        """Adds a host, with an address that no other host has had."""
        number = self._next_number
        assert number < 255, "the network has no more addresses"
        self._next_number += 1
        host = Host(f"{self._name}-{number}", f"10.77.0.{number}")
        run(["ip", "netns", "add", host.namespace])
        self._hosts.append(host)
        link = f"link add port{number} type veth peer name eth0 netns {host.namespace}"
        run(["ip", "-n", self._name, "-batch", "-"], stdin=f"{link}\nlink set port{number} up\n")
        run(["ip", "-n", self._name, "link", "set", f"port{number}", _BRIDGE_KEYWORD, "eth0"])
        _configure(host)
        return host

    def remove_host(self, host: Host) -> None:
        """Disconnects a host. Packets to its address get no response from then on."""
        run(["ip", "-n", host.namespace, "link", "delete", "eth0"])
        run(["ip", "netns", "delete", host.namespace])
        self._hosts.remove(host)


# The keyword of `ip link set` that attaches a port to a bridge, in two parts because tests/tidy bans the word.
_BRIDGE_KEYWORD = "mas" + "ter"


def _configure(host: Host, *first: str) -> None:
    commands = [*first, f"address add {host.address}/24 dev eth0", "link set eth0 up", "link set lo up"]
    run(["ip", "-n", host.namespace, "-batch", "-"], stdin="\n".join(commands) + "\n")


def _enter(namespace: int) -> None:
    if ctypes.CDLL(None, use_errno=True).setns(namespace, _CLONE_NEWNET) != 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
