"""Starts, watches and stops the processes of a benchmark's cluster. It knows nothing about what is measured.

Everything that it starts or mounts is registered with `cleanup`, so nothing outlives a failed benchmark."""

import json
import os
import socket
import subprocess
import time
import urllib.request
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress
from pathlib import Path
from typing import Any

START_S_MAX = 60
HTTP = urllib.request.build_opener(urllib.request.ProxyHandler({}))

Process = subprocess.Popen[bytes]


class ClusterError(Exception):
    """The cluster did not do what it should."""


def spawn(cleanup: ExitStack, log: Path, *words: object) -> Process:
    """Runs a command in its own process group, so that after Ctrl-C the cleanup still finds a cluster to unmount."""
    environment = {**os.environ, "QUORUMFS_NTP": "none", "NO_COLOR": "1"}
    with log.open("ab") as output:
        process = subprocess.Popen([str(word) for word in words], env=environment, stdin=subprocess.DEVNULL,
                                   stdout=output, stderr=output, process_group=0)
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return process


def node_command(programs: Path, slot: int, http: str, data: Path, *options: object) -> list[object]:
    return [programs / "quorumfs-node", "--slot", slot, "--http", http, "--data", data, "--open", *options]


def wait_until(what: str, condition: Callable[[], object], processes: Iterable[Process],
               limit_s: float = START_S_MAX, logs: Path | None = None) -> float:
    """Returns the seconds until the condition holds. Fails with the ends of the `logs` if one of `processes` ends first."""
    began = time.monotonic()
    while True:
        # A node that is still starting refuses connections.
        with suppress(OSError):
            if condition():
                return time.monotonic() - began
        waited_s = time.monotonic() - began
        ended = [f"{process.args!r} ended with code {process.returncode}" for process in processes if process.poll() is not None]
        if ended or waited_s > limit_s:
            ends = [log.read_text()[-600:] for log in sorted(logs.glob("*.log"))] if logs else []
            raise ClusterError("\n".join([*ends, *ended, f"gave up after {waited_s:.0f} s: {what}"]))
        time.sleep(min(0.5, 0.05 + waited_s / 50))


class Launcher:
    """Up to `slots` nodes on loopback, and their mounts. Data and logs are in `directory`."""

    def __init__(self, programs: Path, directory: Path, cleanup: ExitStack, slots: int, first_port: int = 0) -> None:
        self.programs, self.directory, self.cleanup = programs.resolve(), directory, cleanup
        self.limit_s = START_S_MAX
        self.commands: dict[int, list[object]] = {}
        self.running: dict[int, Process] = {}
        self.mounts: dict[Path, Process] = {}
        addresses = [self.reserve_address(first_port + at if first_port else 0) for at in range(2 * slots)]
        self.grpc, self.http = dict(enumerate(addresses[:slots], 1)), dict(enumerate(addresses[slots:], 1))

    def reserve_address(self, port: int) -> str:
        """A bound socket that does not listen keeps other programs off the port while its node is dead."""
        holder = self.cleanup.enter_context(socket.socket())
        holder.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        holder.bind(("127.0.0.1", port))
        return f"127.0.0.1:{holder.getsockname()[1]}"

    @property
    def processes(self) -> list[Process]:
        """The running nodes in the order of their slots, followed by the mounts."""
        return [self.running[slot] for slot in sorted(self.running)] + list(self.mounts.values())

    def members(self, count: int) -> str:
        return ",".join(list(self.grpc.values())[:count])

    def data(self, slot: int) -> Path:
        return self.directory / f"node-{slot}"

    def log(self, slot: int) -> str:
        return (self.directory / f"node-{slot}.log").read_text()

    def wait(self, what: str, condition: Callable[[], object]) -> float:
        return wait_until(what, condition, self.processes, self.limit_s, self.directory)

    def add_node(self, *options: object) -> int:
        """Starts a node in the next slot, which it returns."""
        slot = len(self.commands) + 1
        self.commands[slot] = node_command(self.programs, slot, self.http[slot], self.data(slot), *options)
        self.start(slot)
        return slot

    def start_cluster(self, count: int, *options: object) -> None:
        for _ in range(count):
            self.add_node("--members", self.members(count), *options)
        self.wait("a writable cluster", lambda: all(self.request(slot, "/status").get("writable") for slot in self.running))
        # A new cluster is writable a moment before it raises its feature level, and refuses this request until then.
        self.wait("the current feature level", lambda: all(self.request(slot, "/snapshots") for slot in self.running))

    def start(self, *slots: int) -> None:
        for slot in slots:
            self.running[slot] = spawn(self.cleanup, self.directory / f"node-{slot}.log", *self.commands[slot])

    def stop(self, slot: int) -> None:
        self.running[slot].terminate()
        self.running.pop(slot).wait(20)

    def kill(self, *slots: int) -> None:
        for slot in slots:
            self.running[slot].kill()
        for slot in slots:
            self.running.pop(slot).wait()

    def mount(self, name: str | Path, options: str = "") -> Path:
        at = self.directory / name
        at.mkdir(exist_ok=True)
        words = [self.members(len(self.commands)), at, "--foreground", *(["-o", options] if options else [])]
        self.mounts[at] = spawn(self.cleanup, self.directory / f"{at.name}.log", self.programs / "quorumfs-mount", *words)
        self.cleanup.callback(subprocess.run, ["umount", "--internal-only", "--lazy", str(at)], capture_output=True, check=False)
        self.wait("the filesystem is mounted", at.is_mount)
        return at

    def unmount(self, at: Path) -> None:
        subprocess.run(["umount", at], check=True, timeout=60)
        self.mounts.pop(at).wait(20)

    def request(self, slot: int, path: str, body: object = None) -> Any:
        """Sends a GET, or a POST if there is a body, and decodes the response."""
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(f"http://{self.http[slot]}{path}", data, {"Content-Type": "application/json"})
        with HTTP.open(request, timeout=60) as response:
            return json.load(response)
