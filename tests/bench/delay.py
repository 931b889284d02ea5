"""delay.py TAP TAP MILLISECONDS: a cable between two TAP devices, for kernels without netem.

It delays each frame in both directions, keeps their order and drops none."""

import fcntl
import os
import select
import struct
import sys
import time
from collections import deque

# From linux/if_tun.h.
TUNSETIFF, TUNSETOFFLOAD = 0x400454CA, 0x400454D0
IFF_TAP, IFF_NO_PI, IFF_VNET_HDR = 0x2, 0x1000, 0x4000
TUN_F_CSUM, TUN_F_TSO4 = 0x1, 0x2
FRAME_BYTES_MAX = 66_000


def attach(name: str) -> int:
    tap = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tap, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TAP | IFF_NO_PI | IFF_VNET_HDR))
    # TCP segments then pass in frames of up to 64 KiB, so the cable takes little CPU time from what is measured.
    fcntl.ioctl(tap, TUNSETOFFLOAD, TUN_F_CSUM | TUN_F_TSO4)
    return tap


def main() -> None:
    near, far, delay_s = attach(sys.argv[1]), attach(sys.argv[2]), float(sys.argv[3]) / 1000
    frames: deque[tuple[float, int, bytes]] = deque()
    while True:
        wait_s = max(0, frames[0][0] - time.monotonic()) if frames else None
        for tap in select.select([near, far], [], [], wait_s)[0]:
            frames.append((time.monotonic() + delay_s, far if tap == near else near, os.read(tap, FRAME_BYTES_MAX)))
        while frames and frames[0][0] <= time.monotonic():
            os.write(*frames.popleft()[1:])


if __name__ == "__main__":
    main()
