#!/usr/bin/env python3
"""Measures how fast a storage server with a full disk starts after `kill -9`, and how much memory it needs.

The disk has the chunks of large files without their payload: first a tenth of --tb, and then all. The kernel's caches are emptied
before each start.
Needs root and e2fsprogs, and for MooseFS the packages that lan.py names.
"""

import argparse
import ctypes
import json
import os
import re
import shutil
import struct
import time
from pathlib import Path

from lan import NET, Lan, moosefs_settings, network, output, run
from launcher import Process, node_command, wait_until

MIB = 1 << 20
LIMIT_S = 300
TERABYTES = 20
CHUNKS_PER_SEGMENT = 255
# A record of 1 MiB has one block for its header.
RECORD_BYTES = MIB + 4096
MOOSEFS_CHUNK_BYTES = 64 * MIB


class Server:
    """The processes of one machine, which holds the metadata and all chunks."""

    def __init__(self, lan: Lan) -> None:
        self.lan, self.host, self.disk = lan, lan.add_host(1), lan.data / "disk"
        self.running: list[Process] = []
        self.chunks = 0
        self.disk.mkdir()
        # A node refuses an added disk on the filesystem of its data directory.
        image = lan.data / "disk.img"
        run("truncate", "--size", "64G", image)
        run("mkfs.ext4", "-q", image)
        run("mount", "-o", "loop,noinit_itable", image, self.disk)
        lan.cleanup.callback(run, "umount", "--lazy", self.disk)

    def spawn(self, *words: object) -> Path:
        """Returns the log of the new process."""
        self.lan.start(self.host, *words)
        self.running.append(self.lan.processes[-1])
        return self.lan.directory / f"{len(self.lan.processes) - 1}.log"

    def wait_for_line(self, log: Path, text: str) -> None:
        wait_until(text, lambda: text in log.read_text(), self.running, LIMIT_S, self.lan.directory)

    def start(self) -> None:
        """Returns once every chunk can be found."""
        raise NotImplementedError

    def fill(self, terabytes: float) -> None:
        """Adds chunks until the disk seems to hold `terabytes`."""
        raise NotImplementedError

    def settle(self) -> None:
        """Waits for the work that follows a start."""

    def kill(self) -> None:
        while self.running:
            self.running[-1].kill()
            self.running.pop().wait()

    def peak_mb(self) -> float:
        reports = (Path(f"/proc/{process.pid}/status").read_text() for process in self.running)
        return sum(int(re.findall(r"VmHWM:\s*(\d+)", report)[0]) for report in reports) * 1024 / 1e6


class QuorumFS(Server):
    def __init__(self, lan: Lan, programs: Path) -> None:
        super().__init__(lan)
        # No file refers to the chunks, so the sweep would delete them.
        options = ["--members", "127.0.0.1:3030", "--disk", self.disk, "--sweep-interval-s", 86_400, "--scrub-interval-s", 1_000_000]
        self.command = node_command(programs, 1, "127.0.0.1:8081", lan.data / "node", *options)
        self.crc32c = ctypes.CDLL("libext2fs.so.2").ext2fs_crc32c_le
        self.crc32c.argtypes, self.crc32c.restype = [ctypes.c_uint32, ctypes.c_char_p, ctypes.c_size_t], ctypes.c_uint32

    def ask(self, path: str) -> str:
        return output(self.host, "sh", "-c", f"curl -s --noproxy '*' 127.0.0.1:8081{path} || true")

    def start(self) -> None:
        def has_all_chunks() -> bool:
            disks = json.loads(self.ask("/disks") or "{}").get("disks", [])
            added = [(disk["state"], disk["chunks"]) for disk in disks[1:]]
            return added == [("active", self.chunks)] and '"writable":true' in self.ask("/status")

        self.spawn(*self.command)
        wait_until("the node has all chunks", has_all_chunks, self.running, LIMIT_S, self.lan.directory)

    def settle(self) -> None:
        def is_settled() -> bool:
            is_saved = not self.chunks or (self.disk / "content/index").exists()
            return is_saved and '"counted":true' in self.ask("/recovery/status")

        wait_until("the node has counted its chunks", is_settled, self.running, LIMIT_S, self.lan.directory)

    def checksum(self, data: bytes) -> bytes:
        return struct.pack("<I", self.crc32c(0xFFFF_FFFF, data, len(data)) ^ 0xFFFF_FFFF)

    def fill(self, terabytes: float) -> None:
        """Writes headers and footers as node/docs/internals/formats.md describes them."""
        footer_at = CHUNKS_PER_SEGMENT * RECORD_BYTES
        units = [max(64, number * RECORD_BYTES) // 8 for number in range(CHUNKS_PER_SEGMENT)]
        states = bytes(CHUNKS_PER_SEGMENT + -CHUNKS_PER_SEGMENT % 8)
        (self.disk / "content/index").unlink(missing_ok=True)
        while self.chunks * MIB < terabytes * 1e12:
            sequence = 100 + self.chunks // CHUNKS_PER_SEGMENT
            entries = b"".join(struct.pack("<QQII", 1, counter, at, MIB) for counter, at in enumerate(units, self.chunks))
            header = struct.pack("<8sIIQ", b"QFSsegmt", 1, sequence, sequence)
            trailer = struct.pack("<8sQQI", b"QFSfoot1", sequence, footer_at, CHUNKS_PER_SEGMENT) + self.checksum(entries)
            with (self.disk / f"content/segment-{sequence:08x}-{sequence:016x}").open("wb") as file:
                file.write(header + self.checksum(header))
                file.seek(footer_at)
                file.write(entries + states + trailer + self.checksum(trailer) + bytes(28))
            self.chunks += CHUNKS_PER_SEGMENT


class MooseFS(Server):
    def __init__(self, lan: Lan) -> None:
        super().__init__(lan)
        (lan.data / "exports").write_text("* / rw\n")
        (lan.data / "disks").write_text(f"{self.disk}\n")
        self.master = moosefs_settings(lan, "master", EXPORTS_FILENAME=lan.data / "exports")
        self.own = moosefs_settings(lan, "node", HDD_CONF_FILENAME=lan.data / "disks", MASTER_HOST=f"{NET}.1", BIND_HOST=f"{NET}.1")
        shutil.copy("/var/lib/mfs/metadata.mfs.empty", lan.data / "master/metadata.mfs")

    def start(self) -> None:
        log = self.spawn("mfsmaster", "-f", "-a", "-c", self.master, "start")
        self.wait_for_line(log, "initialized properly")
        self.wait_for_line(self.spawn("mfschunkserver", "-f", "-c", self.own, "start"), "complete")
        self.wait_for_line(log, "register end")

    def settle(self) -> None:
        def is_steady() -> bool:
            before = self.peak_mb()
            time.sleep(3)
            return self.peak_mb() == before

        wait_until("the master has received all chunks", is_steady, self.running, LIMIT_S)

    def fill(self, terabytes: float) -> None:
        first, self.chunks = self.chunks + 1, round(terabytes * 1e12 / MOOSEFS_CHUNK_BYTES)
        for number in range(first, self.chunks + 1):
            with (self.disk / f"{number % 256:02X}/chunk_{number:016X}_00000001.mfs").open("wb") as file:
                file.truncate(8192 + MOOSEFS_CHUNK_BYTES)


def measure(system: str, programs: Path, terabytes: float) -> dict[str, float]:
    def start_and_crash() -> tuple[float, float]:
        os.sync()
        Path("/proc/sys/vm/drop_caches").write_text("3")
        began = time.monotonic()
        server.start()
        start_s = time.monotonic() - began
        server.settle()
        peak_mb = server.peak_mb()
        server.kill()
        return start_s, peak_mb

    with network(0) as lan:
        server = QuorumFS(lan, programs) if system == "quorumfs" else MooseFS(lan)
        rows = dict(zip(("empty_s", "empty_mb"), start_and_crash(), strict=True))
        for size, share in (("tenth", 0.1), ("full", 1)):
            server.fill(terabytes * share)
            # The first start of QuorumFS has no saved index, as after an upgrade.
            rows[f"{size}_first_s"], rows[f"{size}_first_mb"] = start_and_crash()
            rows[f"{size}_s"], rows[f"{size}_mb"] = start_and_crash()
    # MooseFS allocates large tables with its first chunks, so the difference from an empty server would overstate its growth.
    return rows | {"mb_per_tb": (rows["full_mb"] - rows["tenth_mb"]) / (terabytes * 0.9)}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("system", choices=["quorumfs", "moosefs"])
    parser.add_argument("--programs", type=Path, default=Path("target/release"), help="directory of quorumfs-node")
    parser.add_argument("--tb", type=float, default=TERABYTES, help="the terabytes that the disk seems to hold (20)")
    arguments = parser.parse_args()
    print(json.dumps(measure(arguments.system, arguments.programs.resolve(), arguments.tb)))


if __name__ == "__main__":
    main()
