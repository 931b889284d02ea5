#!/usr/bin/env python3
"""Times each interface of a three-node cluster with TLS, on one large file and on a tree of small ones.

The clients have tokens, and the HTTP clients use node 2 with 16 connections. The nodes' files leave the page cache before each
row. Prints one JSON object. For each row, it has the speed, and per GB or per file the CPU time of the nodes and mounts, and
the bytes that node 2 has sent to itself and received from others.

Needs what lan.py needs, and curl.
"""

import argparse
import json
import os
import random
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from lan import NET, Lan, network, output, start_confined
from services import FAST_MBIT, NODES, drop_node_caches, touch_memory

GATEWAY = f"{NET}.2"
Row = tuple[str, Callable[[], object]]


def make_input(top: Path, sizes: list[int]) -> list[str]:
    """Returns the paths of the new files below `top`."""
    paths = [f"{number % 20}/{number}" for number in range(len(sizes))]
    for path, size in zip(paths, sizes, strict=True):
        (top / path).parent.mkdir(parents=True, exist_ok=True)
        (top / path).write_bytes(os.urandom(size))
    return paths


class Interfaces:
    def __init__(self, programs: Path, lan: Lan, sizes: list[int]) -> None:
        self.lan, self.sizes, self.input = lan, sizes, lan.directory / "input"
        self.ended_cpu_s = 0.0
        self.paths = make_input(self.input, sizes)
        addresses = [f"{NET}.{slot}" for slot in range(1, NODES + 1)]
        token = start_confined(programs, lan, addresses, ",".join(f"{address}:3030" for address in addresses))
        for _ in range(2):
            self.host = lan.mount(programs / "quorumfs-mount", "--foreground", f"--token-file={token}")
        self.keys = keys = lan.directory / "tls"
        self.command = ["env", f"QUORUMFS_BACKUP_STATE={lan.directory / 'state'}", f"PATH={programs}:{os.environ['PATH']}", "quorumfs"]
        self.tls = [f"--tls-ca={keys}/ca.pem", f"--tls-cert={keys}/node.pem", f"--tls-key={keys}/node-key.pem"]
        self.token = self.admin("token", "create", "web", "--scope", "write", "--directory", "scope").strip()
        exports = self.admin("token", "create", "s3", "--scope", "write", "--directory", "scope", "--s3")
        self.s3_user = subprocess.check_output(["sh", "-c", exports + '\necho "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY"'], text=True).strip()

    def admin(self, *words: object) -> str:
        return output(self.host, *self.command, "--node", f"{GATEWAY}:8081", *self.tls, *words)

    def curl(self, transfers: list[str], *options: str) -> None:
        config = self.lan.directory / "transfers"
        config.write_text("".join(transfers))
        common = ["--no-progress-meter", "--fail", "--fail-early", "--http1.1", "--parallel", "--parallel-max", 16]
        output(self.host, "curl", *common, "--noproxy", "*", "--cacert", self.keys / "ca.pem", *options, "--config", config)

    def http_rows(self, name: str, upload: str, download: str, *options: str) -> Iterator[Row]:
        for directory in {path.partition("/")[0] for path in self.paths}:
            (self.lan.mounts[0] / name / directory).mkdir(parents=True)
        subprocess.run(["sync", self.lan.mounts[0]], check=True)
        uploads = [f"url = {upload}/{name}/{path}\nupload-file = {self.input / path}\noutput = /dev/null\n" for path in self.paths]
        yield f"{name}_write", lambda: self.curl(uploads, *options)
        # The node has not cached what the mount has written.
        downloads = [f"url = {download}/{name}-source/{path}\noutput = /dev/null\n" for path in self.paths]
        self.copy_in(f"{name}-source")
        yield f"{name}_read", lambda: self.curl(downloads, *options)

    def copy_in(self, name: str) -> None:
        subprocess.run(["sh", "-ec", 'cp -r "$0" "$1"; sync -f "$1"', self.input, self.lan.mounts[0] / name], check=True)

    def rows(self) -> Iterator[Row]:
        """Prepares each row when the previous one has been measured."""
        yield "mount_write", lambda: self.copy_in("tree")
        yield "mount_read", lambda: subprocess.run(["sh", "-c", "tar c -b 2048 tree >/dev/zero"], cwd=self.lan.mounts[1], check=True)
        yield "verify", self.verify
        web, bearer = f"https://{GATEWAY}:8081", ("--header", f"Authorization: Bearer {self.token}")
        yield "archive", lambda: self.curl([f"url = {web}/archive/scope/tree\noutput = /dev/null\n"], *bearer)
        backup = self.lan.directory / "backup"
        invitation = self.admin("backup", "add", "job", "--directory", "scope/tree")
        init = ["nsenter", f"--net=/run/netns/{self.host}", *self.command, "backup", "init", str(backup), "--no-timer", "--accept-system-disk"]
        subprocess.run(init, input=invitation, text=True, check=True, stdout=subprocess.DEVNULL)
        yield "backup", lambda: output(self.host, *self.command, "backup", "run", "job")
        yield "rebuild", self.rebuild
        yield "restore", lambda: self.admin("backup", "restore", backup, "--to", "restored")
        yield from self.http_rows("rest", f"{web}/upload/scope", f"{web}/download/scope", *bearer)
        yield from self.http_rows("webdav", f"{web}/dav/scope", f"{web}/dav/scope", *bearer)
        signed = ("--aws-sigv4", "aws:amz:us-east-1:s3", "--user", self.s3_user, "--header", "x-amz-content-sha256: UNSIGNED-PAYLOAD")
        yield from self.http_rows("s3-api", f"https://{GATEWAY}:9000", f"https://{GATEWAY}:9000", *signed)

    def verify(self) -> None:
        """Reads and hashes all replicas, as a scrub does, but without its rate limit."""
        if len(self.paths) == 1:
            self.admin("verify", f"scope/tree/{self.paths[0]}")
            return
        options = f"silent\nfail\nnoproxy = *\ncacert = {self.keys}/ca.pem\ncert = {self.keys}/node.pem\nkey = {self.keys}/node-key.pem\n"
        request = f"url = https://{GATEWAY}:8081/repair/verify\noutput = /dev/null\n{options}"
        self.curl(["next\n".join(f'{request}json = {{"file_path":"scope/tree/{path}"}}\n' for path in self.paths)])

    def rebuild(self) -> None:
        """Restarts node 3 without its file data, and waits until it has all of it again."""
        old, content = self.lan.processes[2], self.lan.data / "3/content"
        assert isinstance(old.args, list)
        self.ended_cpu_s += self.lan.cpu_s()
        old.terminate()
        old.wait()
        subprocess.run(["rm", "-r", content], check=True)
        self.lan.start(self.lan.hosts[2], *old.args[2:])
        self.lan.processes[2] = self.lan.processes.pop()
        self.ended_cpu_s -= self.lan.cpu_s()
        io = Path(f"/proc/{self.lan.processes[2].pid}/io")
        self.lan.wait_for("the rebuild", lambda: int(io.read_text().split()[3]) >= sum(self.sizes), 600)

    def spent(self) -> dict[str, float]:
        devices = Path(f"/proc/{self.lan.processes[1].pid}/net/dev").read_text()
        loopback, link = (int(devices.partition(name)[2].split()[0]) for name in ("lo:", "eth0:"))
        return {"cpu_s": self.lan.cpu_s() + self.ended_cpu_s, "loopback": loopback, "received": link}

    def measure(self, work: Callable[[], object]) -> dict[str, float]:
        total, is_large = sum(self.sizes), len(self.sizes) == 1
        drop_node_caches(self.lan)
        touch_memory(2 * (total >> 20) + 1)
        before, began = self.spent(), time.monotonic()
        work()
        seconds = time.monotonic() - began
        used = {name: value - before[name] for name, value in self.spent().items()}
        if is_large:
            figures = {"MB_per_s": total / 1e6 / seconds, "cpu_s_per_GB": used["cpu_s"] * 1e9 / total}
            figures |= {f"{name}_per_byte": used[name] / total for name in ("loopback", "received")}
        else:
            figures = {"files_per_s": len(self.sizes) / seconds, "cpu_ms_per_file": used["cpu_s"] * 1e3 / len(self.sizes)}
        return {name: float(f"{value:.3g}") for name, value in figures.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--programs", type=Path, default=Path("target/dist"), help="directory of QuorumFS's programs")
    add("--mb", type=int, default=400, help="size of the large file; 0 leaves it out (400)")
    add("--files", type=int, default=2000, help="number of small files, of 15 kB on average; 0 leaves them out (2000)")
    options = parser.parse_args()
    # So that the cluster is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    draw = random.Random(1)
    inputs = {"large": [options.mb * 10**6], "small": [1 + int(draw.expovariate(1 / 15e3)) for _ in range(options.files)]}
    rows = {}
    for kind, sizes in inputs.items():
        if any(sizes):
            with network(FAST_MBIT) as lan:
                bench = Interfaces(options.programs.resolve(), lan, sizes)
                for name, work in bench.rows():
                    rows[f"{kind} {name}"] = figures = bench.measure(work)
                    print(kind, name, figures, file=sys.stderr, flush=True)
    print(json.dumps(rows))


if __name__ == "__main__":
    main()
