"""A delay line between TAP devices, which adds latency on kernels without ``netem``.

python delay.py SECONDS SWITCH HOST...

It copies frames between ``eth0`` of each host's namespace and that host's port on the switch. Only frames that a host
sends are delayed, so SECONDS is the one-way latency between two hosts.
"""

from __future__ import annotations

import ctypes
import os
import select
import struct
import sys
import time
from collections import deque
from contextlib import suppress
from pathlib import Path

TUNSETIFF, IFF_TAP, IFF_NO_PI = 0x400454CA, 0x0002, 0x1000


def _attach(namespace: str, device: str) -> int:
    import fcntl  # POSIX only

    with Path("/run/netns", namespace).open("rb") as file:
        if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), 0):
            raise OSError(ctypes.get_errno(), f"Cannot enter {file.name}")
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", device.encode(), IFF_TAP | IFF_NO_PI))
    return tap


def _send(tap: int, frame: bytes) -> None:
    with suppress(OSError):  # the link is down
        os.write(tap, frame)


def main(seconds: float, switch: str, hosts: list[str]) -> None:
    """Copy frames until this process is ended."""
    interfaces = [_attach(host, "eth0") for host in hosts]
    # Last, so that this process stays in the switch's namespace and ends with it.
    ports = [_attach(switch, f"port{index}") for index in range(len(hosts))]
    port_of = dict(zip(interfaces, ports, strict=True))
    interface_of = dict(zip(ports, interfaces, strict=True))
    in_flight: deque[tuple[float, int, bytes]] = deque()
    print("ready", flush=True)
    while True:
        timeout = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else None
        for tap in select.select(interfaces + ports, [], [], timeout)[0]:
            frame = os.read(tap, 65536)
            if tap in port_of:
                in_flight.append((time.monotonic() + seconds, port_of[tap], frame))
            else:
                _send(interface_of[tap], frame)
        while in_flight and in_flight[0][0] <= time.monotonic():
            _send(*in_flight.popleft()[1:])


if __name__ == "__main__":
    main(float(sys.argv[1]), sys.argv[2], sys.argv[3:])
