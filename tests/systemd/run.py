#!/usr/bin/env python3
"""Tests the Debian packages under systemd, on machines in namespaces. Needs root, and changes nothing on the host."""

import argparse
import functools
import os
import shutil
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import containers
import debs
import drill
import replacement
import share
import syncs
from lifecycle import Lifecycle
from machines import ENVIRONMENT, Machine, call, remove_group

SOURCE = Path(__file__).resolve().parents[2]
TOOLS = ("/lib/systemd/systemd", "adduser", "curl", "deb-systemd-helper", "dnsmasq", "dpkg-deb", "ip", "setpriv", "strip", "unshare")
NAMES = {
    "lifecycle": ("a", "b", "c", "desk"),
    "replacement": replacement.NAMES,
    "drill": drill.NAMES,
    "containers": containers.NAMES,
    "sync": containers.NAMES,
    "share": share.NAMES,
}
ISOLATE = ("unshare", "--mount", "--net", "--pid", "--kill-child", "--mount-proc")
PROBE = """
mount -t tmpfs tmpfs /mnt; cd /mnt; mkdir root upper work
mount -t overlay -o lowerdir=/,upperdir=upper,workdir=work overlay root
ip link add switch type bridge; ip link add type veth
unshare --cgroup --uts --ipc mknod null c 1 3
ls root/lib/systemd/systemd /dev/fuse /proc/1/task/1/children
"""


def parse() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("programs", type=Path, help="directory with the three programs")
    parser.add_argument("--scenario", choices=NAMES, default="lifecycle", help="the module whose steps to run")
    parser.add_argument("--packages", type=Path, help="test the packages in this directory, instead of packing the programs")
    parser.add_argument("--earlier", type=Path, help="upgrade from the programs in this directory, which is named after their commit")
    parser.add_argument("--engine", choices=containers.TOOLS, default="podman", help="runs the containers")
    parser.add_argument("--nomad", type=Path, help="with --engine docker, also test CSI volumes with this Nomad program")
    parser.add_argument("--mount-options", default="", help="for the scenario sync, which must fail with nosync-listener")
    parser.add_argument("--cuts", type=int, default=1, help="number of power cuts")
    parser.add_argument("--moves", type=int, default=2, help="number of times that a database moves between workers")
    parser.add_argument("--seed", type=int, default=1, help="chooses boot orders, delays and addresses")
    parser.add_argument("--delay", type=float, default=2, help="maximum number of seconds between two events of a boot")
    parser.add_argument("--logs", type=Path, default=SOURCE / "target/test-logs/systemd", help="where a failure leaves the journals")
    parser.add_argument("--inside", type=Path, nargs=2, help=argparse.SUPPRESS)
    return parser.parse_args()


def prepare_host(options: argparse.Namespace) -> Path:
    """Returns a new control group. Raises OSError if this host cannot run the machines."""
    tools = TOOLS + {"drill": drill.TOOLS, "share": share.TOOLS, "containers": containers.TOOLS[options.engine]}.get(options.scenario, ())
    if options.scenario == "sync":
        syncs.require_support()
        tools += (*containers.TOOLS["podman"], "pgrep")
    missing = [tool for tool in tools if not shutil.which(tool, path=ENVIRONMENT["PATH"])]
    if not (debs.FRAGMENTS / "postinst-systemd-enable").exists():
        missing.append("libdebhelper-perl")
    if options.scenario == "share" and not share.CLIENT_LIBRARY.exists():
        missing.append("python3-impacket")
    if missing:
        raise OSError(f"install {', '.join(missing)}")
    probe = subprocess.run([*ISOLATE, "sh", "-ec", PROBE], env=ENVIRONMENT, capture_output=True, text=True, check=False)
    if probe.returncode:
        raise OSError(probe.stderr.strip())
    for line in Path("/proc/mounts").read_text().splitlines():
        _, place, kind, *_ = line.split()
        if kind == "cgroup2":
            return Path(tempfile.mkdtemp(prefix="quorumfs-test-", dir=place))
    raise OSError("cgroup2 is not mounted")


def isolate(options: argparse.Namespace) -> int:
    """Runs this program again in namespaces, with which all its processes and mounts end."""
    try:
        groups = prepare_host(options)
    except OSError as error:
        print(f"NOT TESTED: the packages under systemd: {error}")
        return 0
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        with tempfile.TemporaryDirectory(prefix="quorumfs-systemd-") as scratch:
            return subprocess.call([*ISOLATE, sys.executable, "-B", *sys.argv, "--inside", scratch, groups])
    finally:
        remove_group(groups)


def make_packages(options: argparse.Namespace, scratch: Path) -> None:
    if options.packages:
        shutil.copytree(options.packages, scratch / "packages/new")
    else:
        debs.build(SOURCE, options.programs, scratch / "packages/new")
    if options.earlier and options.scenario == "lifecycle":
        archive = scratch / "earlier.tar"
        subprocess.run(["git", "-C", SOURCE, "archive", "-o", archive, options.earlier.name, "*Cargo.toml", "*/package/*"], check=True)
        call("tar", "-xf", archive, "-C", scratch, "--one-top-level=earlier")
        debs.build(scratch / "earlier", options.earlier, scratch / "packages/old")


def step(name: str, action: Callable[[], None]) -> None:
    print(f"{name}: ", end="", flush=True)
    began = time.monotonic()
    action()
    print(f"passed in {time.monotonic() - began:.0f} s", flush=True)


def test_lifecycle(options: argparse.Namespace, machines: list[Machine]) -> None:
    life = Lifecycle(machines, options.seed, options.delay)
    step("installation", lambda: life.set_up("old" if options.earlier else "new"))
    step("upgrade" if options.earlier else "reinstallation", lambda: life.upgrade(SOURCE))
    step("clients", life.join_clients)
    step("earlier credentials", life.use_earlier_credentials)
    if options.earlier:
        if options.earlier.name.startswith("458bb50"):
            step("adoption", life.adopt)
        step("rotation", life.rotate)
    step("start beside own mounts", life.start_beside_own_mounts)
    step("killed mount", life.kill_mount)
    step("purge", life.purge)
    step("purge of a client", life.purge_client)
    step("shutdown and boot", life.shut_down_and_boot)
    step("boot of a fenced machine", life.boot_fenced)
    for number in range(1, options.cuts + 1):
        step(f"power cut {number}", functools.partial(life.cut_power, number))


def test_replacement(machines: list[Machine]) -> None:
    cluster = replacement.Replacement(machines)
    step("installation", cluster.set_up)
    step("doctor", cluster.diagnose)
    step("destroyed node", cluster.replace_destroyed)
    step("running nodes", cluster.replace_running)
    step("rotation", cluster.rotate)
    step("client's reboot", cluster.reboot_client)


def test_drill(machines: list[Machine]) -> None:
    backups = drill.Drill(machines)
    step("installation", backups.set_up)
    step("first backups", backups.back_up)
    step("downtime and rotation", backups.catch_up)
    step("lost folder", backups.lose_folder)
    step("ransomware", backups.suffer_ransomware)
    step("loss of the cluster", backups.destroy)
    step("restore", backups.restore)
    step("restic and second cluster", backups.check_other_backups)


def test_containers(options: argparse.Namespace, machines: list[Machine]) -> None:
    volumes = containers.Containers(machines, options.engine, SOURCE)
    step("installation", volumes.set_up)
    step("shared volume", volumes.share)
    step("killed mount", volumes.kill_mount)
    step("fence", volumes.fence)
    step("outage and power cut", volumes.cut_power)
    if options.engine == "podman":
        step("unit at boot", volumes.start_unit)
    step("stopped plugin", volumes.stop_plugin)
    step("removal", volumes.remove)
    if options.moves:
        step("database", volumes.start_database)
    for number in range(options.moves):
        fault = containers.FAULTS[number % len(containers.FAULTS)]
        step(f"move {number + 1}, after a {fault}", functools.partial(volumes.move_database, number, fault))
    if options.engine == "docker":
        step("Compose", volumes.compose)
    if options.nomad:
        step("Nomad", lambda: volumes.run_nomad(options.nomad))


def test_sync(options: argparse.Namespace, machines: list[Machine]) -> None:
    clients = syncs.Syncs(machines, SOURCE)
    step("installation", lambda: clients.join(options.mount_options))
    step("sync and power cut", clients.sync_and_cut_power)
    for ending in ("shutdown", "power cut"):
        step(f"lost link and {ending}", functools.partial(clients.move_offline, ending))
    step("nothing left behind", clients.leave_nothing)
    for fault in syncs.FAULTS:
        step(fault, functools.partial(clients.finish_despite, fault))


def test_share(machines: list[Machine]) -> None:
    office = share.Share(machines, SOURCE)
    step("installation", office.set_up)
    step("CTDB", office.add_ctdb)
    step("open files", office.check_share_modes)
    for server in office.servers:
        step(f"power cut of {server.name}", functools.partial(office.cut_power, server))
        step(f"return of {server.name}", functools.partial(office.restore_power, server))


def test(options: argparse.Namespace, scratch: Path, groups: Path) -> None:
    assert os.getpid() == 1, "--inside is not for users"
    os.umask(0o022)
    call("mount", "-t", "tmpfs", "tmpfs", scratch)
    step("packing", lambda: make_packages(options, scratch))
    machines = [Machine(name, number, scratch, groups) for number, name in enumerate(NAMES[options.scenario], 1)]
    try:
        if options.scenario == "lifecycle":
            test_lifecycle(options, machines)
        elif options.scenario == "drill":
            test_drill(machines)
        elif options.scenario == "containers":
            test_containers(options, machines)
        elif options.scenario == "sync":
            test_sync(options, machines)
        elif options.scenario == "share":
            test_share(machines)
        else:
            test_replacement(machines)
    except Exception:
        options.logs.mkdir(parents=True, exist_ok=True)
        for machine in machines:
            (options.logs / f"{machine.name}.log").write_text(machine.journal())
        print(f"FAILED with --seed {options.seed}; the journals are in {options.logs}", flush=True)
        raise


if __name__ == "__main__":
    arguments = parse()
    if not arguments.inside:
        sys.exit(isolate(arguments))
    test(arguments, *arguments.inside)
