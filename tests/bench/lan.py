#!/usr/bin/env python3
"""Measures QuorumFS beside MooseFS or CephFS on a network whose links are the limit.

Every node and every mount has a network namespace of its own, and a link to one switch that carries --mbit in each
direction. Throughput is printed as a share of the most that these links can carry with three replicas. The last row is
the latency of synced 4 KiB writes on one mount while the other mounts write large files.

With --transfer, which suits slow links, one mount writes a fixed amount and another reads it, in 1 and in 12 streams.
The time and the bytes on the wire are printed as multiples of what is necessary.

With --scaling, enough mounts to saturate 3, 4, 5, 7 and 9 nodes write until all replicas are stored. With --add-node,
a node joins while such mounts write and read. The bytes that move are printed as a multiple of the new node's share,
and the speed of the mounts as a share of their earlier speed. Both measure only QuorumFS, by default at 100 Mbit/s.

Needs root, curl and iproute2. MooseFS needs the Debian packages moosefs-master, moosefs-chunkserver and moosefs-client,
and CephFS needs ceph-mon, ceph-osd, ceph-mds and ceph-fuse.
"""

import argparse
import json
import math
import os
import re
import shutil
import signal
import statistics
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any

from launcher import START_S_MAX, ClusterError, node_command, spawn, wait_until

MIB = 1 << 20
REPLICAS = 3
MOUNTS = 3
SYSTEMS = ["quorumfs", "moosefs", "cephfs"]
# The share of a link's bandwidth that remains after Ethernet, IP and TCP headers.
PAYLOAD_SHARE = 0.956
# An address range that is reserved for documentation.
NET = "198.51.100"
REBALANCE_S_MAX = 1800
# The pause after a row, in which the last replicas are written.
SETTLE_S = 3


def run(*words: object) -> None:
    subprocess.run([str(word) for word in words], check=True, stdout=subprocess.DEVNULL)


def output(host: str, *words: object) -> str:
    """Runs a command on a host, and returns what it printed."""
    command = ["nsenter", f"--net=/run/netns/{host}", *map(str, words)]
    result = subprocess.run(command, check=False, capture_output=True, text=True, timeout=START_S_MAX)
    if result.returncode:
        sys.exit(f"{result.stderr[-600:]}\n{words[0]} failed with status {result.returncode}")
    return result.stdout


class Lan:
    """A switch with its hosts and their processes. `cleanup` removes all of it.

    If `mbit` is 0, there are no links: all hosts share one namespace and communicate over its loopback device.
    `round_trip_ms` applies between any two hosts, and `mount_distance_ms` is added between a mount and a node.
    """

    def __init__(self, mbit: int, round_trip_ms: float, mount_distance_ms: float, cleanup: ExitStack) -> None:
        self.mbit = mbit
        self.round_trip_ms = round_trip_ms
        self.mount_distance_ms = mount_distance_ms
        self.cleanup = cleanup
        self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="quorumfs-lan.")))
        self.data = self.directory / "data"
        self.data.mkdir()
        self.processes: list[subprocess.Popen[bytes]] = []
        self.mounts: list[Path] = []
        self.hosts: list[str] = []
        # Each mount is made in a mount namespace that hides the nodes' data, and must propagate back to this one.
        for directory in (self.directory, self.data):
            run("mount", "--bind", directory, directory)
            cleanup.callback(run, "umount", "--lazy", directory)
            run("mount", "--make-shared", directory)
        self.switch = self.add_namespace("switch")
        run("ip", "-n", self.switch, "link", "add", "br0", "up", "type", "bridge")
        run("ip", "-n", self.switch, "link", "set", "lo", "up")

    def add_namespace(self, name: object) -> str:
        namespace = f"{self.directory.name}-{name}"
        run("ip", "netns", "add", namespace)
        self.cleanup.callback(run, "ip", "netns", "delete", namespace)
        return namespace

    def add_host(self, number: int, distance_ms: float = 0) -> str:
        if not self.mbit:
            run("ip", "-n", self.switch, "address", "add", f"{NET}.{number}/24", "dev", "br0")
            return self.switch
        host, port = self.add_namespace(number), f"port{number}"
        run("ip", "-n", self.switch, "link", "add", port, "type", "veth", "peer", "name", "eth0", "netns", host)
        delay_ms = self.round_trip_ms / 4 + distance_ms / 2
        bridge = self.add_delay(number, delay_ms) if delay_ms else "br0"
        run("ip", "-n", self.switch, "link", "set", port, "master", bridge, "up")
        run("ip", "-n", host, "address", "add", f"{NET}.{number}/24", "dev", "eth0")
        for device in ("eth0", "lo"):
            run("ip", "-n", host, "link", "set", device, "up")
        shape = ("root", "tbf", "rate", f"{self.mbit}mbit", "burst", "256kb", "latency", "10ms")
        for namespace, device in ((host, "eth0"), (self.switch, port)):
            run("tc", "-n", namespace, "qdisc", "add", "dev", device, *shape)
        self.hosts.append(host)
        return host

    def add_delay(self, number: int, delay_ms: float) -> str:
        """Returns a new bridge, from which packets take `delay_ms` to the switch and as long back."""
        bridge, near, far = f"bridge{number}", f"near{number}", f"far{number}"
        run("ip", "-n", self.switch, "link", "add", bridge, "up", "type", "bridge")
        for tap, master in ((near, bridge), (far, "br0")):
            run("ip", "-n", self.switch, "tuntap", "add", tap, "mode", "tap")
            run("ip", "-n", self.switch, "link", "set", tap, "master", master, "up")
        # With normal priority, busy nodes would lengthen the delay.
        cable = ("nice", "-n", "-15", sys.executable, Path(__file__).with_name("delay.py"), near, far, delay_ms)
        spawn(self.cleanup, self.directory / "switch.log", "nsenter", f"--net=/run/netns/{self.switch}", *cable)
        self.wait_for("the cable", lambda: "state UP" in output(self.switch, "ip", "link", "show", far))
        return bridge

    def start(self, host: str, *words: object) -> None:
        log = self.directory / f"{len(self.processes)}.log"
        self.processes.append(spawn(self.cleanup, log, "nsenter", f"--net=/run/netns/{host}", *words))

    def mount(self, *words: object) -> str:
        """Runs `words` with a new mount point on a new host that cannot see the nodes' files; returns the host."""
        host = self.add_host(100 + len(self.mounts), self.mount_distance_ms)
        point = self.directory / f"mount-{len(self.mounts)}"
        point.mkdir()
        hide = 'mount --make-private "$0" && mount -t tmpfs none "$0" && exec "$@"'
        self.start(host, "unshare", "-m", "--propagation", "unchanged", "sh", "-c", hide, self.data, *words, point)
        self.wait_for("the mount", point.is_mount)
        # The caller may already have unmounted it.
        unmount = ["umount", "--internal-only", "--lazy", str(point)]
        self.cleanup.callback(subprocess.run, unmount, capture_output=True, check=False)
        self.mounts.append(point)
        return host

    def wait_for(self, what: str, is_ready: Callable[[], bool], limit_s: int = START_S_MAX) -> None:
        try:
            wait_until(what, is_ready, [], limit_s, self.directory)
        except ClusterError as error:
            sys.exit(str(error))

    def cpu_s(self) -> float:
        """Returns the CPU time that all processes have used."""
        stats = (Path(f"/proc/{process.pid}/stat").read_text() for process in self.processes)
        ticks = sum(int(field) for stat in stats for field in stat.rpartition(")")[2].split()[11:13])
        return ticks / os.sysconf("SC_CLK_TCK")

    def payload_bytes_per_s(self) -> float:
        """Returns the throughput of one link without the headers of its packets."""
        return self.mbit * 1e6 / 8 * PAYLOAD_SHARE

    def sent_bytes(self) -> int:
        """Returns the bytes that all hosts have sent, including headers and acknowledgements."""
        commands = (["tc", "-n", host, "-s", "-j", "qdisc", "show", "dev", "eth0"] for host in self.hosts)
        return sum(json.loads(subprocess.check_output(command))[0]["bytes"] for command in commands)


@contextmanager
def network(mbit: int, round_trip_ms: float = 0, mount_distance_ms: float = 0) -> Iterator[Lan]:
    with ExitStack() as cleanup:
        yield Lan(mbit, round_trip_ms, mount_distance_ms, cleanup)


def node_address(lan: Lan, slot: int) -> str:
    """Without links, QuorumFS needs loopback addresses: it takes others for remote machines and paces its connections.

    The peers keep their addresses, which use the loopback device too, because MooseFS rejects 127.0.0.0/8.
    """
    return f"{NET}.{slot}" if lan.mbit else f"127.0.0.{slot}"


def start_node(programs: Path, lan: Lan, slot: int, *membership: str) -> None:
    command = node_command(programs, slot, f"{node_address(lan, slot)}:8081", lan.data / str(slot), *membership)
    lan.start(lan.add_host(slot), *command, "--insecure-plaintext")


def start_quorumfs(programs: Path, lan: Lan, nodes: int, mounts: int = MOUNTS) -> None:
    slots = range(1, nodes + 1)
    members = ",".join(f"{node_address(lan, slot)}:3030" for slot in slots)
    for slot in slots:
        start_node(programs, lan, slot, "--members", members)
    for _ in range(mounts):
        lan.mount(programs / "quorumfs-mount", "--foreground", members)


def wait_for_features(lan: Lan) -> None:
    def is_raised() -> bool:
        return any("the feature level was raised" in log.read_text() for log in lan.directory.glob("*.log"))

    lan.wait_for("the feature level", is_raised)


def start_confined(programs: Path, lan: Lan, addresses: list[str], members: str) -> Path:
    """Starts the nodes with TLS and S3, and returns the file of a mount token."""
    cli, keys, token = programs / "quorumfs", lan.directory / "tls", lan.directory / "token"
    output(lan.switch, cli, "tls", "init", "--dir", keys)
    output(lan.switch, cli, "tls", "node", "node", *addresses, "--dir", keys)
    tls = [f"--tls-ca={keys}/ca.pem", f"--tls-cert={keys}/node.pem", f"--tls-key={keys}/node-key.pem"]
    for slot, address in enumerate(addresses, 1):
        own = ["--slot", slot, "--http", f"{address}:8081", "--data", lan.data / str(slot), "--request-timeout-ms=50000"]
        own += ["--s3", f"{address}:9000"]
        lan.start(lan.add_host(slot), programs / "quorumfs-node", "--members", members, *own, *tls)
    wait_for_features(lan)
    admin = [cli, "--node", f"{addresses[0]}:8081", *tls]
    (lan.directory / "scope").mkdir()
    output(lan.hosts[0], *admin, "put", lan.directory / "scope", "scope")
    token.touch(0o600)
    token.write_text(output(lan.hosts[0], *admin, "token", "create", "bench", "--mount", "--directory", "scope"))
    return token


def moosefs_settings(lan: Lan, name: str, **values: object) -> Path:
    """Creates the data directory of a MooseFS server, and returns its settings file."""
    (lan.data / name).mkdir()
    values.update(WORKING_USER="root", WORKING_GROUP="root", DATA_PATH=lan.data / name)
    file = lan.data / f"{name}.cfg"
    file.write_text("".join(f"{key} = {value}\n" for key, value in values.items()))
    return file


def start_moosefs(lan: Lan, nodes: int, mounts: int = MOUNTS) -> None:
    """Starts one master and a chunk server on each node."""

    def write(name: str, text: str) -> Path:
        (lan.data / name).write_text(text)
        return lan.data / name

    hosts = [lan.add_host(number) for number in range(1, nodes + 1)]
    master = moosefs_settings(lan, "master", EXPORTS_FILENAME=write("exports", "* / rw,alldirs,admin,maproot=0:0\n"))
    shutil.copy("/var/lib/mfs/metadata.mfs.empty", lan.data / "master/metadata.mfs")
    lan.start(hosts[0], "mfsmaster", "-f", "-c", master, "start")
    lan.wait_for("the master", lambda: ":9420 " in output(hosts[0], "ss", "-ltn"))
    for number, host in enumerate(hosts, 1):
        (lan.data / f"disk-{number}").mkdir()
        disks = write(f"disks-{number}", f"{lan.data}/disk-{number}\n")
        addresses = {"MASTER_HOST": f"{NET}.1", "BIND_HOST": f"{NET}.{number}", "CSSERV_LISTEN_HOST": f"{NET}.{number}"}
        own = moosefs_settings(lan, f"node-{number}", HDD_CONF_FILENAME=disks, **addresses)
        lan.start(host, "mfschunkserver", "-f", "-c", own, "start")
    clients = [lan.mount("mfsmount", "-f", "-H", f"{NET}.1") for _ in range(mounts)]
    output(clients[0], "mfssetgoal", "-r", REPLICAS, lan.mounts[0])
    holders: set[str] = set()

    def is_replicated() -> bool:
        """Returns whether a new file gets all its replicas, and every chunk server has received one."""
        probe = lan.mounts[0] / f"probe-{uuid.uuid4()}"
        probe.write_text("probe")
        replicas = re.findall(r"copy \d+: (\S+) \(status:VALID", output(clients[0], "mfsfileinfo", probe))
        holders.update(replicas)
        return len(replicas) == min(REPLICAS, nodes) and len(holders) == nodes

    lan.wait_for("MooseFS", is_replicated)


def start_cephfs(lan: Lan, nodes: int, mounts: int = MOUNTS) -> None:
    """Starts one monitor, one metadata server and a BlueStore OSD on each node, and mounts with ceph-fuse."""
    hosts = [lan.add_host(number) for number in range(1, nodes + 1)]
    fsid, config, monmap = uuid.uuid4(), lan.directory / "ceph.conf", lan.data / "monmap"
    config.write_text(f"""[global]
fsid = {fsid}
mon host = v2:{NET}.1:3300
auth cluster required = none
auth service required = none
auth client required = none
run dir = {lan.directory}
crash dir = {lan.directory}
log file = /dev/null
mon cluster log file = /dev/null
mon data = {lan.data}/mon
mon data avail crit = 1
mds data = {lan.data}
osd data = {lan.data}/osd-$id
osd pool default size = {REPLICAS}
# All OSDs have the same host name, so replicas must be spread over OSDs instead of hosts.
osd crush chooseleaf type = 0
bluestore block size = {8 << 30}
""")

    def tool(program: str, *words: object) -> str:
        return output(hosts[0], program, "-c", config, *words)

    def ceph(*words: object) -> Any:
        return json.loads(tool("ceph", "--format", "json", *words).strip() or "null")

    def create_osd(number: int) -> None:
        (lan.data / f"osd-{number}").mkdir()
        ceph("osd", "new", osd := uuid.uuid4(), number)
        tool("ceph-osd", "-i", number, "--mkfs", "--osd-uuid", osd)

    tool("monmaptool", "--create", "--addv", "a", f"[v2:{NET}.1:3300]", "--fsid", fsid, monmap)
    tool("ceph-mon", "-i", "a", "--mkfs", "--monmap", monmap)
    lan.start(hosts[0], "ceph-mon", "-c", config, "-i", "a", "-f")
    with ThreadPoolExecutor(nodes) as pool:
        list(pool.map(create_osd, range(nodes)))
    for number, host in enumerate(hosts):
        address = f"{NET}.{number + 1}"
        lan.start(host, "ceph-osd", "-c", config, "-i", number, "-f", "--public-addr", address, "--cluster-addr", address)
    lan.start(hosts[0], "ceph-mds", "-c", config, "-i", "a", "-f", "--public-addr", f"{NET}.1")
    lan.wait_for("the OSDs", lambda: ceph("osd", "stat")["num_up_osds"] == nodes)
    for name in ("metadata", "data"):
        ceph("osd", "pool", "create", name, 32)
    ceph("fs", "new", "bench", "metadata", "data")
    for name in ("metadata", "data"):
        # A listing waits until every placement group is active.
        tool("rados", "-p", name, "ls")
        if len(ceph("osd", "map", name, "probe")["acting"]) != min(REPLICAS, nodes):
            sys.exit(f"Ceph's pool {name} does not have {REPLICAS} replicas")
    # ceph-fuse gives up at once if no metadata server is active.
    lan.wait_for("the metadata server", lambda: "up:active" in json.dumps(ceph("fs", "get", "bench")))
    for _ in range(mounts):
        lan.mount("ceph-fuse", "-c", config, "-f")


def start_system(system: str, programs: Path, lan: Lan, nodes: int, mounts: int = MOUNTS) -> None:
    if system == "quorumfs":
        start_quorumfs(programs, lan, nodes, mounts)
    else:
        {"moosefs": start_moosefs, "cephfs": start_cephfs}[system](lan, nodes, mounts)


def write_large(path: Path, seconds: float) -> int:
    noise, deadline = bytearray(os.urandom(MIB)), time.monotonic() + seconds
    with open(path, "wb", buffering=0) as file:
        while time.monotonic() < deadline:
            noise[:16] = os.urandom(16)
            file.write(noise)
        os.fsync(file.fileno())
        return file.tell()


def read_large(path: Path, seconds: float) -> int:
    buffer, deadline = bytearray(MIB), time.monotonic() + seconds
    with open(path, "rb", buffering=0) as file:
        while time.monotonic() < deadline and file.readinto(buffer):
            pass
        return file.tell()


def write_synced(path: Path, seconds: float, latencies_ms: list[float]) -> int:
    deadline = time.monotonic() + seconds
    with open(path, "wb", buffering=0) as file:
        while (began := time.monotonic()) < deadline:
            file.write(bytes(4096))
            os.fsync(file.fileno())
            latencies_ms.append((time.monotonic() - began) * 1000)
        return file.tell()


def together(jobs: list[Callable[[], int]]) -> tuple[int, float]:
    """Runs the jobs at once; returns their bytes, and the seconds until the last one ended."""
    began = time.monotonic()
    with ThreadPoolExecutor(len(jobs)) as pool:
        total = sum(pool.map(lambda job: job(), jobs))
    took = time.monotonic() - began
    time.sleep(SETTLE_S)
    return total, took


def measure(lan: Lan, nodes: int, seconds: float) -> dict[str, float]:
    def share(links: float, jobs: list[Callable[[], int]]) -> float:
        total, took = together(jobs)
        return total / took / (links * lan.payload_bytes_per_s())

    mounts, cpu_before = lan.mounts, lan.cpu_s()
    rows = {"one mount writes": share(1, [partial(write_large, mounts[0] / "one", seconds)])}
    rows["core-seconds for a GB written"] = (lan.cpu_s() - cpu_before) / (mounts[0] / "one").stat().st_size * 1e9
    rows["three mounts write"] = share(
        min(MOUNTS, nodes / REPLICAS), [partial(write_large, mounts[m] / f"all-{m}", seconds) for m in range(MOUNTS)]
    )
    rows["one mount reads"] = share(1, [partial(read_large, mounts[1] / "one", seconds)])
    rows["three mounts read"] = share(
        min(MOUNTS, nodes), [partial(read_large, mounts[m - 1] / f"all-{m}", seconds) for m in range(MOUNTS)]
    )
    latencies_ms: list[float] = []
    writers = [partial(write_large, mounts[m] / f"more-{m}", seconds) for m in range(1, MOUNTS)]
    together([partial(write_synced, mounts[0] / "small", seconds, latencies_ms), *writers])
    rows["fsync beside writers, median ms"] = statistics.median(latencies_ms)
    return rows


def measure_transfers(lan: Lan, mib: int) -> dict[str, float]:
    def write(name: str, content: bytes) -> int:
        with open(lan.mounts[0] / name, "wb") as file:
            file.write(content)
            file.flush()
            os.fsync(file.fileno())
        return len(content)

    def read(name: str, content: bytes) -> int:
        if (lan.mounts[1] / name).read_bytes() != content:
            sys.exit(f"{name} was read with other content than was written")
        return len(content)

    rows = {}
    for streams in (1, 12):
        files = {f"{streams}-{number}": os.urandom(mib * MIB // streams) for number in range(streams)}
        for work, replicas in ((write, REPLICAS), (read, 1)):
            before = lan.sent_bytes()
            total, took = together([partial(work, name, content) for name, content in files.items()])
            row = f"{work.__name__} {streams}"
            rows[f"{row}: time"] = took * lan.payload_bytes_per_s() / total
            if work is write:
                # A write returns before the last link of a chain has carried the last chunks.
                time.sleep(2 * MIB / lan.payload_bytes_per_s())
            rows[f"{row}: bytes"] = (lan.sent_bytes() - before) * PAYLOAD_SHARE / (replicas * total)
    return rows


def get(lan: Lan, slots: range, route: str) -> list[Any]:
    """Returns the JSON responses of these nodes."""
    urls = (f"http://{NET}.{slot}:8081{route}" for slot in slots)
    responses = output(lan.hosts[0], "curl", "-fsS", "--noproxy", "*", "-w", "\f", *urls)
    return [json.loads(response) for response in responses.split("\f")[:-1]]


def recovery_total(lan: Lan, nodes: int, field: str) -> int:
    return sum(status[field] for status in get(lan, range(1, nodes + 1), "/recovery/status"))


def is_balanced(lan: Lan, nodes: int) -> bool:
    [layout] = get(lan, range(1, 2), "/layout")
    return layout["rebalance"] is None and sum(member["share"] > 0 for member in layout["members"]) == nodes


def write_everywhere(lan: Lan, name: str, mib: int) -> float:
    """Writes a file of `mib` on each mount; returns the seconds that this took."""

    def write(number: int) -> None:
        noise = os.urandom(MIB)
        with open(lan.mounts[number] / f"{name}-{number}", "wb", buffering=0) as file:
            file.writelines(os.urandom(16) + noise[16:] for _ in range(mib))
            os.fsync(file.fileno())

    began = time.monotonic()
    with ThreadPoolExecutor(len(lan.mounts)) as pool:
        list(pool.map(write, range(len(lan.mounts))))
    return time.monotonic() - began


def mib_per_mount(lan: Lan, nodes: int, seconds: float) -> int:
    """Returns how much each mount must write to saturate the links of the nodes for `seconds`."""
    return math.ceil(seconds * lan.payload_bytes_per_s() * nodes / REPLICAS / len(lan.mounts) / MIB)


def measure_scaling(lan: Lan, nodes: int, seconds: float) -> dict[str, float]:
    mib = mib_per_mount(lan, nodes, seconds)
    stored = REPLICAS * len(lan.mounts) * mib * MIB
    sent_before, cpu_before, began = lan.sent_bytes(), lan.cpu_s(), time.monotonic()
    write_everywhere(lan, "file", mib)
    lan.wait_for("the last replica", lambda: recovery_total(lan, nodes, "held_bytes") >= stored)
    took = time.monotonic() - began
    return {
        "mounts": len(lan.mounts),
        "MB/s": stored / REPLICAS / took / 1e6,
        "of the limit": stored / took / (nodes * lan.payload_bytes_per_s()),
        "bytes": (lan.sent_bytes() - sent_before) * PAYLOAD_SHARE / stored,
        "busy cores": (lan.cpu_s() - cpu_before) / took,
    }


def measure_growth(programs: Path, lan: Lan, nodes: int, seconds: float) -> dict[str, float]:
    mib, slot = mib_per_mount(lan, nodes, seconds), nodes + 1

    def work(name: str) -> tuple[float, float]:
        write_s = write_everywhere(lan, name, mib)
        files = [lan.mounts[number - 1] / f"{name}-{number}" for number in range(len(lan.mounts))]
        return write_s, together([partial(read_large, file, math.inf) for file in files])[1]

    write_everywhere(lan, "old", 3 * mib)
    time.sleep(SETTLE_S)
    alone = work("alone")
    fetched_before, began = recovery_total(lan, nodes, "fetched_bytes"), time.monotonic()
    start_node(programs, lan, slot, "--join", f"{NET}.1:3030", "--grpc", f"{NET}.{slot}:3030")
    lan.wait_for("the rebalance", lambda: get(lan, range(1, 2), "/layout")[0]["rebalance"] is not None)
    beside = work("beside")
    if is_balanced(lan, slot):
        sys.exit("the rebalance ended before the mounts did; raise --seconds")
    lan.wait_for("the new layout", partial(is_balanced, lan, slot), REBALANCE_S_MAX)
    necessary = REPLICAS * recovery_total(lan, 1, "referenced_bytes") / slot
    return {
        "bytes moved": (recovery_total(lan, slot, "fetched_bytes") - fetched_before) / necessary,
        "write speed": alone[0] / beside[0],
        "read speed": alone[1] / beside[1],
        "rebalance, s": time.monotonic() - began,
    }


def measure_system(arguments: argparse.Namespace, lan: Lan, system: str, nodes: int) -> dict[str, float]:
    programs = arguments.programs.resolve()
    if arguments.scaling or arguments.add_node:
        start_quorumfs(programs, lan, nodes, math.ceil(nodes / REPLICAS) + 1)
        lan.wait_for("the first layout", partial(is_balanced, lan, nodes))
        time.sleep(SETTLE_S)
        if arguments.scaling:
            return measure_scaling(lan, nodes, arguments.seconds)
        return measure_growth(programs, lan, nodes, arguments.seconds)
    start_system(system, programs, lan, nodes)
    return measure_transfers(lan, arguments.transfer) if arguments.transfer else measure(lan, nodes, arguments.seconds)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--programs", type=Path, required=True, help="directory of quorumfs-node and quorumfs-mount")
    parser.add_argument("--systems", nargs="+", choices=SYSTEMS, default=["quorumfs", "moosefs"])
    parser.add_argument("--nodes", nargs="+", type=int, default=[3, 5])
    parser.add_argument("--mbit", type=int, default=400)
    parser.add_argument("--round-trip-ms", type=float, default=0)
    parser.add_argument("--seconds", type=float, default=6, help="duration of a row")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--scaling", action="store_true", help="measure write throughput by cluster size instead")
    mode.add_argument("--add-node", action="store_true", help="measure the cost of adding a node instead")
    mode.add_argument("--transfer", type=int, metavar="MIB", help="measure transfers of this size instead")
    parser.add_argument("--runs", type=int, default=1)
    if parser.parse_args().scaling:
        parser.set_defaults(systems=["quorumfs"], mbit=100, nodes=[3, 4, 5, 7, 9], seconds=15)
    if parser.parse_args().add_node:
        parser.set_defaults(systems=["quorumfs"], mbit=100)
    arguments = parser.parse_args()
    if (arguments.scaling or arguments.add_node) and (arguments.systems != ["quorumfs"] or min(arguments.nodes) < REPLICAS):
        parser.error(f"--scaling and --add-node measure only QuorumFS, with at least {REPLICAS} nodes")
    if os.geteuid() != 0:
        parser.error("network namespaces and mounts need root")
    # So that the network is removed.
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    for _ in range(arguments.runs):
        for nodes in arguments.nodes:
            for system in arguments.systems:
                with network(arguments.mbit, arguments.round_trip_ms) as lan:
                    measured = measure_system(arguments, lan, system, nodes)
                rows = {name: round(value, 2) for name, value in measured.items()}
                print(json.dumps({"system": system, "nodes": nodes, **rows}), flush=True)


if __name__ == "__main__":
    main()
