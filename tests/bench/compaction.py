#!/usr/bin/env python3
"""Overwrites an image at random, waits for compaction, and reports its size on disk and its cold sequential read rate.

It starts its own cluster on loopback and needs root. It fails if the image or a snapshot of it has wrong contents."""

import argparse
import contextlib
import hashlib
import os
import random
import statistics
import subprocess
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from launcher import Launcher

MIB = 1 << 20


class Cluster(Launcher):
    @contextlib.contextmanager
    def mounted(self) -> Iterator[Path]:
        at = self.mount("mount")
        yield at
        self.unmount(at)

    def get(self, path: str) -> list[dict[str, Any]]:
        return [self.request(slot, path) for slot in self.running]

    def snapshot(self, *arguments: str) -> None:
        command = [str(self.programs / "quorumfs"), "--node", self.http[1], "snapshot", *arguments]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

    def disk_bytes(self) -> int:
        """Returns the size of the largest data directory, including its log and metadata."""
        return max(disk_bytes(self.data(slot)) for slot in self.running)


def disk_bytes(path: Path) -> int:
    return int(subprocess.run(["du", "-sB1", path], capture_output=True, check=False).stdout.split()[0])


def write_image(path: Path, size: int, piece: int, passes: int) -> bytes:
    """Writes a file in order and then overwrites it `passes` times at random. Returns its expected digest."""
    generator, count = random.Random(1), size // piece
    pool = generator.randbytes(16 * MIB + piece)
    sources = [0] * count
    with path.open("wb", buffering=0) as file:
        for number in range(count * (passes + 1)):
            at = number if number < count else generator.randrange(count)
            sources[at] = generator.randrange(16 * MIB)
            os.pwrite(file.fileno(), pool[sources[at] : sources[at] + piece], at * piece)
            if (number + 1) * piece % (4 * MIB) < piece:
                os.fsync(file)
        os.fsync(file)
    digest = hashlib.sha256()
    for source in sources:
        digest.update(pool[source : source + piece])
    return digest.digest()


def digest_of(path: Path) -> bytes:
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").digest()


def settle(cluster: Cluster, quiet_s: float, limit_s: float) -> float:
    """Waits until compaction has ended and the disks have not shrunk for `quiet_s`. Returns the time until the last change."""
    began = changed = time.monotonic()
    size = cluster.disk_bytes()
    while time.monotonic() - changed < quiet_s:
        time.sleep(1)
        before, size = size, cluster.disk_bytes()
        if size < before - MIB or any(node["compaction"]["active"] for node in cluster.get("/metrics")):
            changed = time.monotonic()
        if changed - began > limit_s:
            raise SystemExit(f"not settled within {limit_s} s: {size // MIB} MiB on disk")
    return changed - began


def cold_read_s(cluster: Cluster, name: str) -> float:
    """Times a read through a new mount, with none of the nodes' chunks in the page cache."""
    for segment in cluster.directory.glob("node-*/content/**/*"):
        with contextlib.suppress(OSError), segment.open("rb") as stored:
            os.posix_fadvise(stored.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)
    with cluster.mounted() as mount, (mount / name).open("rb", buffering=0) as file:
        began, buffer = time.monotonic(), bytearray(MIB)
        while file.readinto(buffer):
            pass
        return time.monotonic() - began


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.ArgumentDefaultsHelpFormatter)
    parser.add_argument("programs", type=Path, help="the directory of the binaries")
    parser.add_argument("--size-mib", type=int, default=1024, help="size of the image")
    parser.add_argument("--piece-kib", type=int, default=64, help="size of each write")
    parser.add_argument("--passes", type=int, default=10, help="bytes overwritten, as a multiple of the size")
    parser.add_argument("--nodes", type=int, default=1, help="number of nodes")
    parser.add_argument("--schedule", choices=["on", "off"], default="off", help="automatic snapshots")
    parser.add_argument("--port", type=int, default=21300, help="the first of two ports per node")
    parser.add_argument("--quiet-s", type=float, default=35, help="time without changes that counts as settled")
    parser.add_argument("--limit-s", type=float, default=1800, help="maximum time to settle")
    options = parser.parse_args()
    size, piece = options.size_mib * MIB, options.piece_kib << 10
    if min(size, piece, options.nodes) < 1 or options.passes < 0 or size % piece:
        parser.error("the numbers must be positive, and the size must be a multiple of the piece size")
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="quorumfs-bench.")))
        cluster = Cluster(options.programs, directory, stack, options.nodes, options.port)
        cluster.start_cluster(options.nodes)
        if options.schedule == "off":
            cluster.snapshot("schedule", "--off")
        with cluster.mounted() as mount:
            began = time.monotonic()
            expected = {"image": write_image(mount / "image", size, piece, options.passes)}
            print(f"written in {time.monotonic() - began:.0f} s: {cluster.disk_bytes() // MIB} MiB on disk", flush=True)
            if options.schedule == "on":
                cluster.snapshot("create", "written")
                expected[".snapshots/written/image"] = expected["image"]
            settled_s = settle(cluster, options.quiet_s, options.limit_s)
            on_disk, metrics = cluster.disk_bytes(), cluster.get("/metrics")
            print(f"settled in {settled_s:.0f} s: {on_disk // MIB} MiB on disk, {on_disk / size:.2f} of the image")
            print("  MiB:", {part.name: used for part in cluster.data(1).iterdir() if (used := disk_bytes(part) // MIB)})
            stored, moved = metrics[0]["content"]["bytes"], sum(node["compaction"]["moved_bytes"] for node in metrics)
            snapshots = len(list(mount.glob(".snapshots/*")))
            print(f"  {stored // MIB} MiB of chunks, {moved // MIB} MiB moved, {snapshots} snapshots", flush=True)
            write_image(mount / "fresh", size, MIB, 0)
        times = [(cold_read_s(cluster, "fresh"), cold_read_s(cluster, "image")) for _ in range(3)]
        fresh, image = (options.size_mib / statistics.median(column) for column in zip(*times, strict=True))
        print(f"cold read: {image:.0f} MiB/s, fresh file {fresh:.0f} MiB/s, ratio {image / fresh:.2f}")
        with cluster.mounted() as mount:
            for name, digest in expected.items():
                if digest_of(mount / name) != digest:
                    raise SystemExit(f"{name} has wrong contents")
        print("contents verified")


if __name__ == "__main__":
    main()
