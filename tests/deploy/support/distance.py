"""Delays the packets between regions. A process relays them through TUN devices, because not every kernel has netem."""

import contextlib
import fcntl
import json
import os
import select
import socket
import struct
import sys
import time
from collections import deque
from collections.abc import Mapping, Sequence

from support import REPOSITORY
from support.network import Host
from support.processes import Processes, run
from support.waiting import wait_until

_TUNSETIFF = 0x400454CA
_IFF_TUN_WITHOUT_HEADER = 0x1001
#: With packets of the usual size, the relay would limit the speed of a snapshot.
_MTU = 32_000
_IPV4_DESTINATION = slice(16, 20)


def separate(regions: Sequence[Sequence[Host]], round_trip_s: float, processes: Processes) -> None:
    """Puts a round trip between the addresses of any two regions, until `processes` end."""
    namespaces = {host.address: host.namespace for region in regions for host in region}
    command = [sys.executable, "-m", __name__, json.dumps(namespaces), str(round_trip_s / 2)]
    relay = processes.start("distance", command, cwd=REPOSITORY / "tests/deploy")
    wait_until("the relay between the regions", lambda: "relaying" in relay.log())
    for region in regions:
        distant = namespaces.keys() - {host.address for host in region}
        for host in region:
            routes = "".join(f"route add {address} dev wan src {host.address}\n" for address in distant)
            link = f"link set wan mtu {_MTU} txqueuelen 10000 up\n"
            run(["ip", "-n", host.namespace, "-batch", "-"], stdin=link + routes)


def _open_device(host: Host) -> int:
    with host.entered():
        device = os.open("/dev/net/tun", os.O_RDWR)
        fcntl.ioctl(device, _TUNSETIFF, struct.pack("16sH22x", b"wan", _IFF_TUN_WITHOUT_HEADER))
    return device


def _relay(namespaces: Mapping[str, str], delay_s: float) -> None:
    devices = {socket.inet_aton(address): _open_device(Host(name, address)) for address, name in namespaces.items()}
    readable = select.epoll()
    for device in devices.values():
        readable.register(device, select.EPOLLIN)
    print("relaying", flush=True)  # noqa: T201
    # All packets have the same delay, so the first one is always the next that is due.
    in_flight = deque[tuple[float, int, bytes]]()
    while True:
        for source, _ in readable.poll(max(0, in_flight[0][0] - time.monotonic()) if in_flight else None):
            packet = os.read(source, _MTU)
            if target := devices.get(packet[_IPV4_DESTINATION]):
                in_flight.append((time.monotonic() + delay_s, target, packet))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, target, packet = in_flight.popleft()
            # A device that is not up yet loses the packet.
            with contextlib.suppress(OSError):
                os.write(target, packet)


if __name__ == "__main__":
    _relay(json.loads(sys.argv[1]), float(sys.argv[2]))
