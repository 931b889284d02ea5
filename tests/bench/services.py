#!/usr/bin/env python3
"""Measures what databases and guests do: direct I/O on an image, synced writes, SQLite and pgbench.

Three nodes and all mounts have their own network namespaces, and links that are not the limit. No cache serves a read:
each reading row has a mount that has not seen the file, the nodes' files are first dropped from the page cache, and no
two reads of a row fall into the same 64 KiB. In a used image, an eighth of the pages has been overwritten. Before each
large transfer, twice its size of memory is touched and freed.

Prints one JSON object. Beside its speed, each row has what all daemons spent per operation or per MB, including their
background work: CPU time, bytes on the mounts' links, and bytes written to the disks of all nodes.

Needs what lan.py needs, fio and postgresql.
"""

import argparse
import json
import mmap
import os
import random
import re
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import cached_property
from pathlib import Path

from lan import (
    MIB,
    NET,
    SYSTEMS,
    Lan,
    network,
    run,
    start_confined,
    start_system,
    wait_for_features,
)

PAGE = 4096
STRIDE = 64 << 10
NODES = 3
# One mount writes, and each reading row has its own.
MOUNTS = 6
FAST_MBIT = 100_000

# The amount of work in operations or MB, and the same per second.
Done = tuple[float, float]
Work = Callable[[], Done]


def touch_memory(mib: int) -> None:
    """A virtual machine may have returned its free memory to the host. The first use then costs more than a whole read."""
    with mmap.mmap(-1, mib * MIB, flags=mmap.MAP_PRIVATE | mmap.MAP_POPULATE):
        pass


def drop_node_caches(lan: Lan) -> None:
    for path in filter(Path.is_file, lan.data.rglob("*")):
        with suppress(FileNotFoundError), open(path, "rb") as file:
            os.fdatasync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


class Services:
    """Each method of a row prepares it, and returns the work to measure."""

    def __init__(self, lan: Lan, seconds: int, mib: int) -> None:
        self.lan, self.seconds, self.mib = lan, seconds, mib
        self.random = random.Random(1)
        self.row_cleanup = ExitStack()
        self.latencies_s: list[float] = []
        self.writer, *self.readers = lan.mounts
        self.scratch = lan.directory / "scratch"
        self.scratch.mkdir()
        for directory in (lan.directory, self.writer):
            directory.chmod(0o755)

    def spent(self) -> dict[str, float]:
        daemons = [Path(f"/proc/{process.pid}") for process in self.lan.processes]
        disk = sum(int(re.findall(r"(?m)^write_bytes: (\d+)", (proc / "io").read_text())[0]) for proc in daemons)
        links = [(proc / "net/dev").read_text().partition("eth0:")[2].split() for proc in daemons[-MOUNTS:]]
        link = sum(int(counters[0]) + int(counters[8]) for counters in links)
        return {"cpu_us": self.lan.cpu_s() * 1e6, "link_kB": link / 1e3, "disk_kB": disk / 1e3}

    def measure(self, row: str) -> dict[str, float]:
        with self.row_cleanup:
            work = ROWS[row](self)
            self.latencies_s.clear()
            before = self.spent()
            amount, speed = work()
            costs = {name: (value - before[name]) / amount for name, value in self.spent().items()}
        if self.latencies_s:
            costs["p99_us"] = sorted(self.latencies_s)[len(self.latencies_s) * 99 // 100] * 1e6
        return {name: float(f"{value:.4g}") for name, value in {"per_s": speed, **costs}.items()}

    def transfer(self, move: Callable[[], object]) -> Work:
        touch_memory(2 * self.mib)

        def work() -> Done:
            began, megabytes = time.monotonic(), self.mib * MIB / 1e6
            move()
            return megabytes, megabytes / (time.monotonic() - began)

        return work

    def repeat(self, operation: Callable[[], object]) -> Done:
        began, count = time.monotonic(), 0
        while (took := time.monotonic() - began) < self.seconds:
            operation()
            count += 1
            self.latencies_s.append(time.monotonic() - began - took)
        return count, count / took

    def fio(self, direction: str, *options: str) -> Work:
        def work() -> Done:
            common = ["--name=row", "--thread", "--direct=1", "--bs=4k", "--group_reporting", "--output-format=json"]
            text = subprocess.check_output(["fio", *common, f"--runtime={self.seconds}", *options], text=True)
            job = json.loads(text[text.index("{") :])["jobs"][0][direction]
            return job["total_ios"], job["iops"]

        return work

    def fill(self, name: str) -> str:
        noise = bytearray(os.urandom(MIB))
        with open(self.writer / name, "wb", buffering=0) as file:
            for _ in range(self.mib):
                noise[:16] = os.urandom(16)
                file.write(noise)
            os.fsync(file.fileno())
        return name

    def cold(self, name: str) -> Path:
        """Returns the file's path on an unused mount, after the nodes' files have left the page cache."""
        drop_node_caches(self.lan)
        return self.readers.pop() / name

    def overwrite_page(self, descriptor: int) -> None:
        os.pwrite(descriptor, self.random.randbytes(PAGE), self.random.randrange(0, self.mib * MIB, PAGE))

    @cached_property
    def large(self) -> str:
        return self.fill("large")

    @cached_property
    def image(self) -> str:
        return self.fill("image")

    @cached_property
    def used_image(self) -> str:
        """Every system gets the same number of overwrites, because the timed rows write to the other file."""
        with open(self.writer / self.image, "r+b", buffering=0) as file:
            for _ in range(self.mib * MIB // PAGE // 8):
                self.overwrite_page(file.fileno())
            os.fsync(file.fileno())
        return self.image

    def read_large(self) -> Work:
        path = self.cold(self.large)
        return self.transfer(lambda: run("dd", f"if={path}", "of=/dev/null", "bs=1M", "status=none"))

    def read_pages(self, name: str, depth: int) -> Work:
        # Each row reads another page of the strides, because Ceph's servers have a cache of their own.
        path, offsets = self.cold(name), list(range(len(self.readers) * PAGE, self.mib * MIB, STRIDE))
        self.random.shuffle(offsets)
        actions = ["add", "open", *(f"read {offset} {PAGE}" for offset in offsets), "close"]
        (self.scratch / "reads").write_text("fio version 2 iolog\n" + "".join(f"{path} {action}\n" for action in actions))
        return self.fio("read", f"--read_iolog={self.scratch}/reads", "--ioengine=libaio", f"--iodepth={depth}")

    def write_pages(self, *options: str) -> Work:
        where = [f"--filename={self.writer / self.large}", f"--randseed={self.random.getrandbits(31)}"]
        return self.fio("write", *where, "--rw=randwrite", "--time_based", "--end_fsync=1", *options)

    def write_fdatasync(self) -> Work:
        path = self.writer / self.large

        def work() -> Done:
            with open(path, "r+b", buffering=0) as file:

                def operation() -> None:
                    self.overwrite_page(file.fileno())
                    os.fdatasync(file.fileno())

                return self.repeat(operation)

        return work

    def sqlite_wal(self) -> Done:
        with closing(sqlite3.connect(self.writer / "sqlite", isolation_level=None)) as database:
            if database.execute("pragma journal_mode=wal").fetchone() != ("wal",):
                raise ValueError("SQLite refuses WAL mode")
            database.executescript("pragma synchronous=full; create table t(id integer primary key, value)")
            return self.repeat(lambda: database.execute("insert into t(value) values(randomblob(100))"))

    def postgres(self, program: str, *words: object) -> str:
        command = [str(max(Path("/usr/lib/postgresql").glob(f"*/bin/{program}"))), *map(str, words)]
        return subprocess.check_output(
            command, text=True, stderr=subprocess.STDOUT, user="postgres", cwd=self.scratch, env={"PGHOST": str(self.scratch)}
        )

    @contextmanager
    def server(self, directory: object, options: str = "") -> Iterator[None]:
        """The server listens only on a socket in the scratch directory."""
        self.postgres("pg_ctl", "start", "-D", directory, "-l", "log", "-o", f"-h '' -k {self.scratch} {options}")
        try:
            yield
        finally:
            self.postgres("pg_ctl", "stop", "-D", directory, "-t", 240)

    @cached_property
    def database(self) -> Path:
        """Scale 8 at the usual size, about 150 MB. It is built on the local disk, which is quicker."""
        run("chown", "postgres", self.scratch)
        self.postgres("initdb", "--no-sync", "--auth=peer", "postgres")
        with self.server("postgres", "-F -c wal_level=minimal -c max_wal_senders=0"):
            self.postgres("pgbench", "--initialize", f"--scale={max(1, self.mib // 64)}")
        run("cp", "-a", self.scratch / "postgres", self.writer)
        run("sync", self.writer / "postgres")
        return self.writer / "postgres"

    def pgbench(self, clients: int) -> Work:
        self.row_cleanup.enter_context(self.server(self.database))
        warm = "select pg_prewarm(oid) from pg_class where relname like 'pgbench%'"
        self.postgres("psql", "-c", "create extension if not exists pg_prewarm", "-c", warm)

        def work() -> Done:
            text = self.postgres("pgbench", "--no-vacuum", "--protocol=prepared", f"--client={clients}", f"--time={self.seconds}")
            return int(re.findall(r"processed: (\d+)", text)[0]), float(re.findall(r"tps = ([\d.]+)", text)[0])

        return work


# The rows that leave background work behind come last.
ROWS: dict[str, Callable[[Services], Work]] = {
    "write_large": lambda bench: bench.transfer(lambda: bench.large),
    "read_large": Services.read_large,
    "read_depth_1": lambda bench: bench.read_pages(bench.image, depth=1),
    "read_depth_16": lambda bench: bench.read_pages(bench.image, depth=16),
    "sqlite_wal": lambda bench: bench.sqlite_wal,
    "write_fdatasync": Services.write_fdatasync,
    "write_depth_1": lambda bench: bench.write_pages("--ioengine=libaio"),
    "write_dsync": lambda bench: bench.write_pages("--ioengine=psync", "--sync=dsync"),
    "write_depth_16": lambda bench: bench.write_pages("--ioengine=libaio", "--iodepth=16"),
    "write_threads_16": lambda bench: bench.write_pages("--ioengine=psync", "--numjobs=16"),
    "pgbench_1": lambda bench: bench.pgbench(clients=1),
    "pgbench_8": lambda bench: bench.pgbench(clients=8),
    "used_read_depth_1": lambda bench: bench.read_pages(bench.used_image, depth=1),
    "used_read_depth_16": lambda bench: bench.read_pages(bench.used_image, depth=16),
}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("system", choices=SYSTEMS)
    add("--programs", type=Path, default=Path("target/release"), help="directory of QuorumFS's programs")
    add("--rows", nargs="+", choices=ROWS, default=list(ROWS), metavar="ROW", help=" ".join(ROWS))
    add("--seconds", type=int, default=4, help="time of each row (4)")
    add("--mib", type=int, default=512, help="size of each image (512)")
    add("--round-trip-ms", type=float, default=0, help="distance between the mounts and the nodes (0)")
    add("--confined", action="store_true", help="use TLS and a mount token")
    options = parser.parse_args()
    # So that the cluster is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    programs, rows = options.programs.resolve(), {}
    with network(FAST_MBIT, mount_distance_ms=options.round_trip_ms) as lan:
        if options.confined:
            addresses = [f"{NET}.{slot}" for slot in range(1, NODES + 1)]
            token = start_confined(programs, lan, addresses, ",".join(f"{address}:3030" for address in addresses))
            for _ in range(MOUNTS):
                lan.mount(programs / "quorumfs-mount", "--foreground", f"--token-file={token}")
        else:
            start_system(options.system, programs, lan, NODES, MOUNTS)
        if options.system == "quorumfs":
            wait_for_features(lan)
        bench = Services(lan, options.seconds, options.mib)
        for row in filter(options.rows.__contains__, ROWS):
            rows[row] = bench.measure(row)
            print(row, rows[row], file=sys.stderr, flush=True)
    print(json.dumps({"system": options.system, **rows}))


if __name__ == "__main__":
    main()
