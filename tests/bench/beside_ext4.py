#!/usr/bin/env python3
"""Measures QuorumFS beside ext4, and prints the rows of both as JSON. Needs root.

hard-disk: The disks are the model in hard_disk.c, with ext4 on them, and the figures are its counts. One mount reads a
large file from three nodes with a disk each, whose work is added up. A lone node scrubs its disk, and frees a large
file. Plain ext4 has no scrub, so it reads the file instead. Needs a C compiler.

samba: smbclient copies small files to a share with the settings of node/docs/nas.md, and has the server copy a large
file. Each copy ends with a sync. One share is on a mount of three nodes, and the other on the ext4 that holds their
data. Needs the Debian packages samba, samba-vfs-modules, smbclient and acl.
"""

import argparse
import filecmp
import json
import mmap
import os
import re
import signal
import struct
import subprocess
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack, chdir, suppress
from pathlib import Path
from typing import NamedTuple

from launcher import ClusterError, Launcher, spawn, wait_until

HERE = Path(__file__).resolve().parent
MIB = 1 << 20
NODES = 3
# The kernel's traditional readahead, and what recent kernels may choose for a hard disk.
SMALL_READAHEAD_KIB, LARGE_READAHEAD_KIB = 128, 8192
RARE_SCRUBS = ("--scrub-interval-s", 1_000_000)
# The model runs this much slower than its clock, so that the disk is the bottleneck even on a slow or busy machine.
SLOWDOWN = 4
# A node flushes its metadata up to two seconds after a change, such as a new mount's session.
QUIET_S = 3
READS_MAX = 6
SMALL_FILES = 500
USER, GROUP, PASSWORD = "nobody", "nogroup", "bench"

# By system, then by row.
Rows = dict[str, dict[str, float]]


def run(*words: object, given: str = "") -> str:
    result = subprocess.run([str(word) for word in words], input=given, capture_output=True, text=True, check=False)
    if result.returncode:
        raise ClusterError(f"{words[0]} failed with status {result.returncode}: {result.stdout}{result.stderr}")
    return result.stdout


def unmount_later(cleanup: ExitStack, path: Path) -> None:
    cleanup.callback(subprocess.run, ["umount", "--internal-only", "--lazy", str(path)], capture_output=True, check=False)


def write_file(path: Path, mib: int) -> None:
    noise = os.urandom(MIB)
    with path.open("wb") as file:
        # Equal chunks would be stored only once.
        file.writelines(os.urandom(16) + noise[16:] for _ in range(mib))
        file.flush()
        os.fsync(file.fileno())


def read_file(path: Path) -> None:
    with path.open("rb", buffering=0) as file:
        while file.read(MIB):
            pass


def forget_pages(top: Path) -> None:
    """Removes the files below `top` from the page cache."""
    for path in filter(Path.is_file, top.rglob("*")):
        with suppress(FileNotFoundError), path.open("rb") as file:
            os.fdatasync(file.fileno())
            os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def stored_mib(data: Path) -> float:
    return sum(path.stat().st_blocks for path in (data / "content").rglob("*")) * 512 / MIB


class Cost(NamedTuple):
    read_mib: float
    busy_s: float
    writes: int


class HardDisk:
    """ext4 on the model, mounted at `path`."""

    def __init__(self, program: Path, path: Path, cleanup: ExitStack) -> None:
        self.path = path
        served, counters = path.with_suffix(".model"), path.with_suffix(".counters")
        path.mkdir()
        served.mkdir()
        model = spawn(cleanup, path.with_suffix(".model.log"), program, served, counters)
        unmount_later(cleanup, served)
        wait_until("the model is mounted", served.is_mount, [model], logs=path.parent)
        with counters.open("r+b") as file:
            self.counters = mmap.mmap(file.fileno(), 0)
        self.device = run("losetup", "--find", "--show", "--direct-io=on", served / "disk").strip()
        # Detaching an open device takes effect when it is closed, so it is freed even if this process is killed.
        cleanup.callback(os.close, os.open(self.device, os.O_RDONLY))
        run("losetup", "--detach", self.device)
        # The device's next user would inherit the setting.
        cleanup.callback(self.set_readahead, int(run("blockdev", "--getra", self.device)) // 2)
        self.set_readahead(SMALL_READAHEAD_KIB)
        run("mkfs.ext4", "-q", "-E", "nodiscard,lazy_journal_init=1", self.device)
        run("mount", "-o", "noinit_itable", self.device, path)
        unmount_later(cleanup, path)

    def set_readahead(self, kib: int) -> None:
        """Affects only the files that are opened afterwards."""
        run("blockdev", "--setra", 2 * kib, self.device)

    def set_slowdown(self, factor: int) -> None:
        struct.pack_into("q", self.counters, 24, factor)


def counts(disks: Sequence[HardDisk]) -> Cost:
    read_bytes, busy_us, writes = map(sum, zip(*(struct.unpack_from("3q", disk.counters) for disk in disks), strict=True))
    return Cost(read_bytes / MIB, busy_us / 1e6, writes)


def cost_of(disks: Sequence[HardDisk], work: Callable[[], object]) -> Cost:
    before = counts(disks)
    work()
    after = counts(disks)
    return Cost(after.read_mib - before.read_mib, after.busy_s - before.busy_s, after.writes - before.writes)


def settle(disks: Sequence[HardDisk], quiet_s: float = 1) -> None:
    """Waits until nothing is left to write."""

    def is_quiet() -> bool:
        run("sync", "--file-system", *(disk.path for disk in disks))
        return cost_of(disks, lambda: time.sleep(quiet_s)).busy_s == 0

    wait_until("the disks rest", is_quiet, [])


def cold_read(disks: Sequence[HardDisk], path: Path, quiet_s: float = 1) -> Cost:
    """Only here do the disks take time, because that decides which requests meet in their queues."""
    for disk in disks:
        forget_pages(disk.path)
    settle(disks, quiet_s)
    for disk in disks:
        disk.set_slowdown(SLOWDOWN)
    cost = cost_of(disks, lambda: read_file(path))
    for disk in disks:
        disk.set_slowdown(0)
    return cost


class RemoteNodes(Launcher):
    """Mounts cannot open these nodes' files, as on other machines: their paths lead there only from the nodes' working directory."""

    def __init__(self, programs: Path, directory: Path, cleanup: ExitStack, slots: int) -> None:
        super().__init__(programs, directory, cleanup, slots)
        # A test's sandbox recognizes its processes by its directory in their command lines.
        self.programs = directory / "programs"
        self.programs.symlink_to(programs)

    def data(self, slot: int) -> Path:
        return Path(f"/proc/self/cwd/node-{slot}")

    def start(self, *slots: int) -> None:
        with chdir(self.directory):
            super().start(*slots)


def start_cluster(programs: Path, directory: Path, cleanup: ExitStack, nodes: int) -> Launcher:
    cluster = RemoteNodes(programs, directory, cleanup, nodes)
    cluster.start_cluster(nodes, *RARE_SCRUBS)
    run(programs / "quorumfs", "--node", cluster.http[1], "snapshot", "schedule", "--off")
    return cluster


def hard_disks(directory: Path, cleanup: ExitStack, count: int) -> list[HardDisk]:
    """Mounts a disk where each node will keep its data."""
    program = directory / "hard_disk"
    run("cc", "-O2", "-o", program, HERE / "hard_disk.c")
    disks = [HardDisk(program, directory / f"node-{slot}", cleanup) for slot in range(1, count + 1)]
    for disk in disks:
        (disk.path / "lost+found").rmdir()
    return disks


def disk_rows(read: Cost, read_ahead: Cost, scrub: Cost, read_mib: int) -> dict[str, float]:
    return {
        "read_s_per_gb": read.busy_s / (read_mib * MIB / 1e9),
        "read_bytes": read.read_mib / read_mib,
        "read_bytes_large_readahead": read_ahead.read_mib / read_mib,
        "scrub_bytes": scrub.read_mib / read_mib,
    }


def undisturbed_read(cluster: Launcher, disks: Sequence[HardDisk]) -> Cost:
    """Returns the cost of the first read during which no node writes, whatever that cost is.

    An idle node writes its log and metadata about twice a minute. That takes up to 25 seeks, as many as the read itself.
    """
    for attempt in range(READS_MAX):
        mount = cluster.mount(f"reader-{attempt}")
        cost = cold_read(disks, mount / "film", QUIET_S)
        if not cost.writes:
            return cost
    raise ClusterError(f"the nodes wrote during each of {READS_MAX} reads, so reading seems to cause writes")


def reads_on_cluster(programs: Path, directory: Path, cleanup: ExitStack, mib: int) -> tuple[Cost, Cost]:
    disks = hard_disks(directory, cleanup, NODES)
    cluster = start_cluster(programs, directory, cleanup, NODES)
    write_file(cluster.mount("writer") / "film", mib)
    cluster.wait("all replicas are stored", lambda: all(stored_mib(disk.path) >= mib for disk in disks))
    read = undisturbed_read(cluster, disks)
    for slot, disk in enumerate(disks, 1):
        cluster.stop(slot)
        disk.set_readahead(LARGE_READAHEAD_KIB)
    cluster.start(*cluster.commands)
    cluster.wait("a writable cluster", lambda: all(cluster.request(slot, "/status").get("writable") for slot in cluster.running))
    return read, cold_read(disks, cluster.mount("later-reader") / "film")


def upkeep_on_node(programs: Path, directory: Path, cleanup: ExitStack, mib: int, deleted_mib: int) -> tuple[Cost, Cost]:
    """Returns the costs of scrubbing `mib`, and of freeing another `deleted_mib`."""
    [disk] = hard_disks(directory, cleanup, 1)
    node = start_cluster(programs, directory, cleanup, 1)
    mount = node.mount("mount")
    write_file(mount / "kept", mib)
    write_file(mount / "film", deleted_mib)
    forget_pages(disk.path)
    settle([disk])
    before_mib = stored_mib(disk.path)

    def delete() -> None:
        (mount / "film").unlink()
        run("sync", mount)
        node.wait("the space is free", lambda: stored_mib(disk.path) < before_mib - 0.9 * deleted_mib)
        settle([disk])

    deletion = cost_of([disk], delete)
    node.stop(1)
    disk.set_readahead(LARGE_READAHEAD_KIB)
    forget_pages(disk.path / "content")
    # With a short interval, a pass begins at startup.
    node.commands[1] = [60 if word == RARE_SCRUBS[1] else word for word in node.commands[1]]

    def is_scrubbed() -> bool:
        status = node.request(1, "/repair/status")
        return status["verified_bytes"] >= mib * MIB and status.get("next_scrub_pass_in_seconds") is not None

    def scrub() -> None:
        node.start(1)
        node.wait("the scrub ends", is_scrubbed)

    return cost_of([disk], scrub), deletion


def costs_on_ext4(directory: Path, cleanup: ExitStack, mib: int, deleted_mib: int) -> tuple[Cost, Cost, Cost]:
    [disk] = hard_disks(directory, cleanup, 1)
    write_file(disk.path / "kept", mib)
    write_file(disk.path / "film", deleted_mib)
    read = cold_read([disk], disk.path / "kept")
    disk.set_readahead(LARGE_READAHEAD_KIB)
    read_ahead = cold_read([disk], disk.path / "kept")

    def delete() -> None:
        (disk.path / "film").unlink()
        settle([disk])

    return read, read_ahead, cost_of([disk], delete)


def scratch(cleanup: ExitStack) -> Path:
    return Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="quorumfs-bench.")))


def measure_hard_disk(programs: Path, mib: int, deleted_mib: int) -> Rows:
    with ExitStack() as cleanup:
        plain_read, plain_read_ahead, plain_deletion = costs_on_ext4(scratch(cleanup), cleanup, mib, deleted_mib)
    with ExitStack() as cleanup:
        read, read_ahead = reads_on_cluster(programs, scratch(cleanup), cleanup, mib)
    with ExitStack() as cleanup:
        scrub, deletion = upkeep_on_node(programs, scratch(cleanup), cleanup, mib, deleted_mib)
    reading_s = plain_read.busy_s * deleted_mib / mib
    return {
        "quorumfs": {**disk_rows(read, read_ahead, scrub, mib), "delete_share": deletion.busy_s / reading_s},
        "ext4": {**disk_rows(plain_read, plain_read_ahead, plain_read_ahead, mib), "delete_share": plain_deletion.busy_s / reading_s},
    }


def start_samba(cluster: Launcher, tops: dict[str, Path]) -> Callable[[str, str], str]:
    """Shares a team folder below each of `tops`, on loopback. Returns a function that runs smbclient on a share."""
    state, config = cluster.directory / "samba", cluster.directory / "smb.conf"
    state.mkdir()
    port = cluster.reserve_address(0).partition(":")[2]
    places = ["private dir", "lock directory", "state directory", "cache directory", "pid directory", "ncalrpc dir"]
    text = f"[global]\ninterfaces = 127.0.0.1\nbind interfaces only = yes\nsmb ports = {port}\nload printers = no\n"
    text += f"log file = {state}/log\nvfs objects = fruit streams_xattr\n" + "".join(f"{place} = {state}\n" for place in places)
    [section] = re.findall(r"```ini\n(.*?)```", (HERE / "../../node/docs/nas.md").read_text(), re.DOTALL)
    section = section.partition("[homes]")[0]
    for share, top in tops.items():
        own = section.replace("[office]", f"[{share}]").replace("/mnt/shared", str(top))
        text += re.sub(r"(?<=[@ ])office$", GROUP, own, flags=re.MULTILINE)
        run("install", "--directory", "--group", GROUP, "--mode", "2770", top / "office")
        run("setfacl", "-m", f"g:{GROUP}:rwX,d:g:{GROUP}:rwX", top / "office")
    config.write_text(text)
    run("smbpasswd", "-c", config, "-s", "-a", USER, given=f"{PASSWORD}\n{PASSWORD}\n")
    options = ["--foreground", "--no-process-group", "--debug-stdout", "--configfile", config]
    server = spawn(cluster.cleanup, cluster.directory / "smbd.log", "smbd", *options)

    def stop() -> None:
        with suppress(ProcessLookupError):
            os.killpg(server.pid, signal.SIGKILL)

    def client(share: str, commands: str) -> str:
        return run("smbclient", f"//127.0.0.1/{share}", "-s", config, "-p", port, "-U", f"{USER}%{PASSWORD}", "-c", commands)

    cluster.cleanup.callback(stop)
    wait_until("Samba listens", lambda: run("ss", "-Hltn", f"sport = {port}"), [server], logs=cluster.directory)
    return client


def requests(mount: Path) -> int:
    sent = json.loads(os.getxattr(mount, "user.quorumfs.statistics"))["requests"]
    return sum(sent[kind] for kind in ("queries", "commands", "reads", "prefetches"))


def measure_samba(programs: Path, mib: int) -> Rows:
    with ExitStack() as cleanup:
        directory = scratch(cleanup)
        directory.chmod(0o755)
        # The temporary directory may be on another kind of filesystem.
        image, ext4, source = directory / "image", directory / "ext4", directory / "source"
        run("mkfs.ext4", "-q", "-E", "nodiscard,lazy_journal_init=1", image, "16G")
        run("mount", "--mkdir", "-o", "loop,noinit_itable", image, ext4)
        unmount_later(cleanup, ext4)
        cluster = start_cluster(programs, ext4, cleanup, NODES)
        mount = cluster.mount("mount", "allow_other")
        tops = {"ext4": ext4 / "plain", "quorumfs": mount}
        client = start_samba(cluster, tops)
        source.mkdir()
        names = [f"{number}.txt" for number in range(SMALL_FILES)]
        for name in names:
            (source / name).write_bytes(os.urandom(4096))

        def seconds(share: str, commands: str) -> float:
            began = time.monotonic()
            client(share, commands)
            # On a mount, syncing a directory commits everything.
            run("sync", *(["--file-system"] if share == "ext4" else []), tops[share])
            return time.monotonic() - began

        rows: Rows = {}
        for share, top in tops.items():
            office = top / "office"
            seconds(share, "mkdir small")
            before = requests(mount)
            small_s = seconds(share, f"cd small; lcd {source}; prompt; mput *")
            rows[share] = {"small_files_per_s": SMALL_FILES / small_s}
            if top == mount:
                rows[share]["requests_per_file"] = (requests(mount) - before) / SMALL_FILES
            write_file(office / "film", mib)
            run("sync", "--file-system", ext4)
            rows[share]["server_copy_MBps"] = mib * MIB / 1e6 / seconds(share, "scopy film copy")
            # smbclient's exit status hides some failures.
            is_equal = filecmp.cmpfiles(source, office / "small", names, shallow=False)[0] == names
            if not (is_equal and filecmp.cmp(office / "film", office / "copy", shallow=False)):
                raise ClusterError(f"the copies on {share} differ from their originals")
        return rows


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("part", choices=["hard-disk", "samba"])
    parser.add_argument("--programs", type=Path, required=True, help="directory of the three programs")
    parser.add_argument("--mib", type=int, default=192, help="size of the file that is read, scrubbed or copied (192)")
    parser.add_argument("--deleted-mib", type=int, default=640, help="size of the file that is deleted (640)")
    arguments = parser.parse_args()
    # So that the disks and the cluster are removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    programs = arguments.programs.resolve()
    if arguments.part == "samba":
        print(json.dumps(measure_samba(programs, arguments.mib)))
    else:
        print(json.dumps(measure_hard_disk(programs, arguments.mib, arguments.deleted_mib)))


if __name__ == "__main__":
    main()
