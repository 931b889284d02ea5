#!/usr/bin/env python3
"""Tries the layouts of node/docs/hardware.md with real processes and loop devices. Needs root, fio and mkfs.ext4.

Each trial checks what its layout promises. It then adds a node under `fio --verify`, pulls a disk and kills the leader during the
rebalance, waits for the cluster to heal, and verifies all data through a new mount with as many nodes dead as the status allows.
The trial `capacity` fills unequal disks instead. A failed trial keeps its logs."""

import argparse
import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from launcher import ClusterError, Launcher, wait_until

MIB = 1 << 20
HANG_S = 180
# The data and the recovery rate make a rebalance last long enough to be interrupted.
DATA = ("--name=data", "--rw=write", "--bs=256k", "--size=32m", "--nrfiles=128")
RECOVERY_MIB_PER_S = 2
# All nodes share one machine, whose load must not cause elections.
ELECTION_MS = 2000
LOAD = ("--rw=randwrite", "--bsrange=4k-256k", "--size=2m", "--nrfiles=2", "--fsync=2", "--direct=1", "--rate=,512k")


@dataclass(frozen=True)
class Machine:
    """The sizes of a machine's disks in MiB, beginning with that of the data directory, and its node's options."""

    disks: tuple[int, ...] = (600, 600)
    options: tuple[str, ...] = ()


UNEQUAL = [Machine((size,)) for size in (300, 300, 1000, 1000, 2000)]


def expect(condition: object, what: str) -> None:
    if not condition:
        raise ClusterError(f"expected that {what}")


def run(*words: object) -> str:
    done = subprocess.run([str(word) for word in words], capture_output=True, text=True, timeout=HANG_S, check=False)
    expect(done.returncode == 0, f"{' '.join(done.args)} succeeds: {done.stderr}{done.stdout[:1000]}")
    return done.stdout


def fio(directory: Path, *options: str) -> None:
    run("fio", f"--directory={directory}", "--verify=crc32c", "--verify_fatal=1", "--verify_state_save=0", "--fallocate=none",
        "--file_service_type=sequential", "--fsync_on_close=1", "--end_fsync=1", "--thread", *options)


class Site(Launcher):
    """The machines of one trial. Everything that it starts or mounts is registered with `cleanup`."""

    def __init__(self, programs: Path, directory: Path, cleanup: contextlib.ExitStack) -> None:
        super().__init__(programs, directory, cleanup, slots=9)
        self.began = time.monotonic()
        self.jobs: list[tuple[str, ...]] = []
        self.files = directory / "mount"

    def say(self, text: str) -> None:
        print(f"{time.monotonic() - self.began:6.1f} s  {text}", flush=True)

    def wait(self, what: str, condition: Callable[[], object]) -> float:
        waited_s = wait_until(what, condition, self.running.values(), HANG_S)
        self.say(what)
        return waited_s

    def data(self, slot: int) -> Path:
        return self.disk(slot, 0) / "data"

    def disk(self, slot: int, number: int) -> Path:
        return self.directory / f"disk-{slot}-{number}"

    def plug(self, disk: Path, mib: int) -> Path:
        image = disk.with_suffix(".img")
        disk.mkdir()
        run("truncate", "--size", mib * MIB, image)
        self.cleanup.callback(image.unlink)
        run("mkfs.ext4", "-q", "-m0", "-b4096", image)
        run("mount", "-o", "loop", image, disk)
        self.cleanup.callback(run, "umount", "--lazy", disk)
        return disk

    def pull(self, slot: int) -> None:
        """Shrinks the node's first added disk to no sectors, so that every request to it fails."""
        disk = self.disk(slot, 1)
        self.wait(f"the disk of node {slot} has data", lambda: self.ask("disk", slot=slot)["disks"][1]["chunks"])
        os.truncate(disk.with_suffix(".img"), 0)
        run("losetup", "--set-capacity", run("findmnt", "-no", "SOURCE", disk).strip())
        self.wait("the pulled disk has failed", lambda: self.ask("disk", slot=slot)["disks"][1]["state"] == "failed")

    def install(self, machine: Machine, *options: str) -> int:
        slot = len(self.commands) + 1
        _, *added = (self.plug(self.disk(slot, number), mib) for number, mib in enumerate(machine.disks))
        return self.add_node("--recovery-mib-per-s", RECOVERY_MIB_PER_S, "--election-ms", ELECTION_MS, *options, *machine.options,
                             *(f"--disk={disk}" for disk in added))

    def bootstrap(self, machines: list[Machine]) -> None:
        for machine in machines:
            self.install(machine, "--members", self.members(len(machines)))
        self.settle()
        self.mount(self.files)

    def join(self, machine: Machine) -> int:
        return self.install(machine, "--join", self.grpc[min(self.running)], "--grpc", self.grpc[len(self.commands) + 1])

    def kill(self, *slots: int) -> None:
        super().kill(*slots)
        for slot in slots:
            self.say(f"node {slot} is killed")

    def command(self, *words: object, slot: int | None = None) -> list[str]:
        addresses = self.http[slot] if slot else ",".join(self.http[slot] for slot in self.running)
        return [str(word) for word in (self.programs / "quorumfs", "--node", addresses, *words)]

    def ask(self, *words: object, slot: int | None = None) -> Any:
        return json.loads(run(*self.command("--json", *words, slot=slot)))

    def status(self) -> Any:
        """Returns the status whatever the cluster's health, or None if no node responds."""
        done = subprocess.run(self.command("--json", "status"), capture_output=True, timeout=HANG_S, check=False)
        return json.loads(done.stdout or "null")

    def reports(self) -> dict[int, Any]:
        return {node["slot"]: node["report"] for node in self.status()["nodes"]}

    def leader(self) -> int:
        self.wait("there is a leader", lambda: any(node["leader"] for node in self.status()["nodes"]))
        return next(int(node["slot"]) for node in self.status()["nodes"] if node["leader"])

    def share(self, slot: int) -> float:
        return sum(float(member["share"]) for member in self.ask("layout")["members"] if member["slot"] == slot)

    def settle(self) -> None:
        def is_settled() -> bool:
            status = self.status()
            if not status or status["cluster_health"]["state"] != "healthy":
                return False
            layout = self.ask("layout")
            return len(layout["members"]) == len(self.running) and not layout["rebalance"]

        self.wait("the cluster is healthy and balanced", is_settled)

    def write(self, *job: str) -> None:
        fio(self.files, *job)
        self.jobs.append(job)

    def write_a_little(self) -> None:
        self.write(f"--name=load-{time.monotonic_ns()}", *LOAD)

    @contextlib.contextmanager
    def load(self) -> Iterator[None]:
        """Writes and verifies files for as long as the block runs."""
        is_over = threading.Event()

        def work() -> None:
            while not is_over.is_set():
                self.write_a_little()

        with ThreadPoolExecutor() as pool:
            worker = pool.submit(work)
            try:
                yield
            finally:
                is_over.set()
                worker.result()

    def verify_without(self, *slots: int) -> None:
        """Kills nodes, writes, and verifies every file through a mount that has cached nothing."""
        self.kill(*slots)
        self.write_a_little()
        fresh = self.mount(Path(tempfile.mkdtemp(prefix="mount-", dir=self.directory)))
        for job in self.jobs:
            fio(fresh, *(option for option in job if not option.startswith("--rate")), "--verify_only")
        self.say(f"the files of {len(self.jobs)} fio jobs are intact")


def grow_under_faults(site: Site, machine: Machine, while_dead: Callable[[int], None] | None = None) -> None:
    """Adds a node, and pulls a disk and kills the leader during the rebalance. `while_dead` replaces the leader's restart."""
    leader, may_fail = site.leader(), site.ask("members")["failures_tolerated"]
    with site.load():
        new = site.join(machine)
        site.wait(f"node {new} has its first groups", lambda: site.share(new))
        # Faults on two nodes would exceed what three voters promise.
        others = (slot for slot in site.running if slot != leader and site.disk(slot, 1).exists())
        pulled = next(others) if may_fail > 1 else leader
        site.pull(pulled)
        expect(site.ask("layout")["rebalance"], "the rebalance is still running")
        site.kill(leader)
        site.write_a_little()
        (while_dead or site.start)(leader)
        site.wait("all nodes respond", lambda: all(site.reports().values()))
        # After a restart of its node, the pulled disk counts as read-only instead of failed.
        site.ask("disk", "forget", "--force", site.disk(pulled, 1), slot=pulled)
        site.settle()
    print(run(*site.command("layout")), flush=True)


def finish(site: Site, may_fail: int) -> None:
    site.wait(f"{may_fail} of the nodes may fail", lambda: site.status()["cluster_health"]["survives"]["nodes"] == may_fail)
    site.verify_without(*sorted(site.running, key=site.share)[-may_fail:])


def expect_replicas(site: Site, count: int) -> None:
    """Compares the bytes on the nodes with those of the files, none of which has been overwritten."""
    size = sum(file.stat().st_size for file in site.files.iterdir())
    site.wait(f"the nodes store {count} replicas",
              lambda: abs(sum(report["chunk_bytes_held"] for report in site.reports().values()) / size - count) < 0.05)


def disks(site: Site) -> None:
    site.bootstrap([Machine((300, 600))] * 3)
    for slot in site.running:
        site.ask("disk", "add", site.plug(site.disk(slot, 2), 600), slot=slot)
    site.write(*DATA)
    expect(all(disk["chunks"] for disk in site.ask("disk", slot=1)["disks"][1:]), "both added disks have data")
    grow_under_faults(site, Machine((300, 600, 600)))
    finish(site, 1)


def witness(site: Site) -> None:
    site.bootstrap([Machine(), Machine(), Machine((300,), ("--witness",))])
    site.write(*DATA)
    expect_replicas(site, 2)
    site.verify_without(1)
    expect(site.reports()[3]["chunk_bytes_held"] > MIB, "the witness stands in")
    site.start(1)
    site.settle()
    site.wait("the witness is empty again", lambda: site.reports()[3]["chunk_bytes_held"] < MIB)
    site.wait("the witness does not lead", lambda: site.leader() != 3)
    grow_under_faults(site, Machine())
    finish(site, 1)


def equal(site: Site, count: int) -> None:
    site.bootstrap([Machine()] * count)
    site.write(*DATA)
    expect_replicas(site, 3)
    expect(all(abs(site.share(slot) - 3 / count) < 0.02 for slot in site.running), "all nodes have the same share")
    grow_under_faults(site, Machine())
    finish(site, 2)


def unequal(site: Site) -> None:
    site.bootstrap(UNEQUAL)
    site.write(*DATA)
    expect_replicas(site, 3)
    grow_under_faults(site, Machine())
    finish(site, 2)


def rooms(site: Site) -> None:
    attic, cellar = (Machine(options=("--zone", zone)) for zone in ("attic", "cellar"))
    site.bootstrap([attic, attic, cellar, cellar, Machine((300,), ("--witness", "--zone", "hall"))])
    site.write(*DATA)
    grow_under_faults(site, attic)
    for room in (1, 2, 6), (3, 4):
        site.wait("a zone may fail", lambda: site.status()["cluster_health"]["survives"]["zone"])
        site.verify_without(*room)
        site.start(*room)
        site.settle()


def dead(site: Site) -> None:
    def rebuild(slot: int) -> None:
        site.ask("layout", "rebuild-after", "10s")
        site.wait(f"the data of node {slot} is rebuilt", lambda: site.share(slot) == 0)
        site.wait("a learner has its vote", lambda: not site.ask("layout")["members"][slot - 1]["voter"])
        site.ask("members", "remove", slot)

    site.bootstrap([Machine()] * 5)
    site.write(*DATA)
    grow_under_faults(site, Machine(), rebuild)
    finish(site, 2)


def capacity(site: Site) -> None:
    site.bootstrap(UNEQUAL)
    free = sorted((report["available_bytes"] for report in site.reports().values()), reverse=True)
    # The largest nodes hold at most one replica each, so the other replicas must fit on the rest.
    possible = min(sum(free[largest:]) // (3 - largest) for largest in range(3)) // MIB
    offered = shutil.disk_usage(site.files).free // MIB
    site.say(f"three replicas allow {possible} MiB, and df offers {offered} MiB")
    expect(abs(offered / possible - 1) <= 0.1, "df is within 10 % of what is possible")
    mib = possible * 9 // 10 + 1
    site.write("--name=fill", "--rw=write", "--bs=1m", f"--size={mib}m", "--do_verify=0")
    site.say(f"{mib} MiB are stored, and df offers another {shutil.disk_usage(site.files).free // MIB} MiB")
    expect_replicas(site, 3)
    fio(site.files, "--name=fill", "--rw=read", "--bs=1m", f"--size={mib}m")


TRIALS: dict[str, Callable[[Site], None]] = {
    "disks": disks, "witness": witness, "four": lambda site: equal(site, 4), "seven": lambda site: equal(site, 7),
    "unequal": unequal, "rooms": rooms, "dead": dead, "capacity": capacity,
}


def passes(programs: Path, name: str) -> bool:
    print(f"== {name}", flush=True)
    directory = Path(tempfile.mkdtemp(prefix=f"quorumfs-{name}."))
    with contextlib.ExitStack() as cleanup:
        site = Site(programs, directory, cleanup)
        try:
            TRIALS[name](site)
        except (ClusterError, subprocess.TimeoutExpired) as error:
            site.say(f"FAILED: {error}; the logs are in {directory}")
            for report in "status", "layout":
                subprocess.run(site.command(report), check=False)
            return False
    shutil.rmtree(directory)
    site.say("passed")
    return True


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="the directory of the programs, such as target/release")
    parser.add_argument("trials", nargs="*", help=f"any of {', '.join(TRIALS)} (default: all)")
    arguments = parser.parse_args()
    if unknown := set(arguments.trials) - set(TRIALS):
        parser.error(f"unknown trials: {', '.join(unknown)}")
    if os.geteuid() != 0 or not shutil.which("fio"):
        parser.error("run this as root, with fio installed")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(2))
    results = [passes(arguments.programs.resolve(), name) for name in arguments.trials or TRIALS]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main())
