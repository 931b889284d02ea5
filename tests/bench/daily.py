#!/usr/bin/env python3
"""Measures shell commands on many files, from mounts that are a few milliseconds from the nodes, as on Wi-Fi or a VPN.

Each mode runs on a fresh three-node cluster of each directory of programs:

  shell    Everyday commands on --tree. Mount A writes; B, C and D have not seen the tree before their first row. Rows
           that change files end with an fsync. Output and files must match those of the same commands on a local disk.
  team     Runs `shell`, and then the same rows below a default ACL. The tree's files have an extended attribute, which
           tar, cp and rsync copy, but git does not. After each row that changes files, a further mount reads them all.
           Prints each row's time divided by that of `shell`. The target for the geometric mean is at most 1.3.
  scale    `ls -lR` and `grep -r` from fresh mounts, per file, on a tree of each size in --files.
  random   The bytes that a fresh mount receives for 100 random files of those trees. The allowance is twice their size
           plus 64 KiB each. This mode shares its clusters with `scale`.
  writer   Time per new file: alone, and next to or inside a tree that another mount reads.
  slow     Latency of uncached stats on a 10 Mbit/s mount: alone, and while that mount reads a tree.
  watched  Time per new file: alone, and in a directory that another mount has been listing every second for 3 s.

Rows go to standard error as they end, with the received bytes and requests of their mounts. The JSON on
standard output adds each row's speedup over the first programs. Any failure ends the run.

Needs root, git, rsync, sqlite3 and iproute2, and for `team` acl and attr.
"""

import argparse
import json
import os
import random
import re
import signal
import statistics
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from pathlib import Path
from typing import NamedTuple

from lan import (
    NET,
    SETTLE_S,
    Lan,
    network,
    run,
    start_confined,
    start_node,
    wait_for_features,
)
from launcher import Process

Figures = dict[str, float]
NODES = 3
SLOW_MBIT = 10
SAMPLES = 100


class Row(NamedTuple):
    """In `command`, $L is a local directory, and $A to $D are mounts. The row builds on the row `after`."""

    command: str
    rest_s: float = 0
    after: str = "untar"


# grep ends with status 1 if nothing matches.
GREP = "cd $B/w; grep -rc import tree || [ $? = 1 ]"
STATUS = "git -C $A/w/repo status -s"
IMPORT = """PYTHONPATH=$D/w/tree /usr/bin/python3 -BS -c 'import asyncio, email.message, json, logging, unittest, argparse
assert "/w/tree" in json.__file__'"""
ROWS = {
    "untar": Row("mkdir $A/w; tar xf $L/tree.tar -C $A/w; sync $A/w"),
    "ls_lR_first": Row("ls -lR $B/w/tree | wc -l", 2),
    "grep_first": Row(GREP),
    "grep_again": Row(GREP, 12, "grep_first"),
    "rsync_out_first": Row("rsync -a $C/w/tree/ $OUT"),
    "headers_first": Row("find $D/w/tree -type f | sort | xargs head -qc 4096 | cksum"),
    "import_first": Row(IMPORT),
    "import_again": Row(IMPORT, 12, "import_first"),
    "cp_a_in": Row("cp -a $L/tree $A/w/copied; sync $A/w"),
    "rsync_in": Row("rsync -a $L/tree/ $A/w/synced; sync $A/w"),
    "cp_r_within": Row("cp -r $A/w/tree $A/w/within; sync $A/w"),
    "git_clone": Row("git clone -q --no-hardlinks $L/repo $A/w/repo; sync $A/w"),
    "git_checkout": Row("git -C $A/w/repo checkout -q other; sync $A/w", 3, "git_clone"),
    "git_status": Row(STATUS, 12, "git_clone"),
    "git_add_commit": Row("cd $A/w/copied; git init -qb main; git add .; git commit -qm all; sync .", 0, "cp_a_in"),
    "grep_after_break": Row(GREP, 0, "grep_first"),
    "git_status_after_break": Row(STATUS, 0, "git_status"),
    "chmod_R": Row("chmod -R g+w $A/w/synced; sync $A/w", 0, "rsync_in"),
    "sed_i": Row("sed -i 's/^import/import /' $A/w/synced/$TEXTS; sync $A/w", 3, "rsync_in"),
    "cp_over": Row("cp -r $L/tree/. $A/w/within; sync $A/w", 3, "cp_r_within"),
    "rm_rf_other": Row("rm -rf $B/w/tree; sync $B/w", 3),
    "one_directory": Row("""fill() { for i in $(seq 200); do echo $i >$1/both/$2$i; done; sync $1/both; }
        mkdir $A/both; fill $A a & fill $B b; wait $!; ls $C/both"""),
    "watched_copy": Row("""mkdir $A/inbox; ls $B/inbox; (while sleep 1; do ls -l $B/inbox; done) >/dev/null &
        cp $L/tree/*.py $A/inbox; sync $A/inbox; kill $!"""),
    "sqlite_100": Row("""mkdir $A/db
        (echo 'create table t(x);'; seq -f 'insert into t values(%g);' 100) | sqlite3 -bail $A/db/x"""),
}
# For each tree: a glob of the files that `sed_i` edits, and a pattern of the rows that do not apply.
PYTHON_ONLY = "import|one_directory|watched|sqlite"
TREES = {
    "python": ("*.py", "headers"),
    "node_modules": ("*/*.js*", f"headers|{PYTHON_ONLY}"),
    "photos": ("*/*/*.xmp", f"git|{PYTHON_ONLY}"),
}
OTHER_TREE = ("", f"headers|sed|{PYTHON_ONLY}")
SOURCES = {
    "python": """cd "$(/usr/bin/python3 -c 'import os; print(os.path.dirname(os.__file__))')"; find . -name '*.py'""",
    "node_modules": 'cd "$(dirname "$(realpath "$(command -v npm)")")/../node_modules"; find .',
}
REPOSITORY = """cp -a $L/tree $L/repo; cd $L/repo; git init -qb main; git add .; git commit -qm one; git checkout -qb other
git ls-files -z | sed -zn '0~3p' | xargs -0 sed -i '1i # other'; git commit -qam two; git checkout -q main; git gc -q"""
INVENTORY = """cd $V; find . -mindepth 1 -name .git -prune -o -printf '%M %p\\n' -type f -exec cksum {} +
for repository in w/*/.git; do [ ! -e $repository ] || git -C $repository fsck --no-progress; done"""
TEAM_ACL = "g:2100:rwX,d:g:2100:rwX"
TEAM_TREE = f"""setfacl -R -m {TEAM_ACL} $L/tree; find $L/tree -type f -exec setfattr -n user.origin -v team {{}} +
tar --xattrs -cf $L/tree.tar -C $L tree"""
KEEP_ATTRIBUTES = """tar() { command tar "$@" --xattrs; }; rsync() { command rsync -X "$@"; }
cp() { command cp --preserve=xattr "$@"; }
"""
# Prints one line for each ACL and attribute, with the name of its file.
ATTRIBUTES = """cd $V; find . -mindepth 1 -name .git -prune -o -exec getfattr -hd -e hex -m '^user[.]|posix_acl' {} + |
awk '/^# file/ { file = $0; next } NF { print file, $0 }'"""
READ_ALL = f"{ATTRIBUTES}; find . -name .git -prune -o -type f -exec cksum {{}} +"


def expect(is_true: bool, failure: str) -> None:
    if not is_true:
        sys.exit(failure)


@contextmanager
def background(command: str, **variables: object) -> Iterator[Process]:
    """Runs a shell command, and kills what is left of it at the end of the block."""
    identity = {f"GIT_{who}_{what}": "bench" for who in ("AUTHOR", "COMMITTER") for what in ("NAME", "EMAIL")}
    environment = {"PATH": os.environ["PATH"], **identity, **{name: str(value) for name, value in variables.items()}}
    words = ["bash", "-o", "pipefail", "-ec", command]
    with subprocess.Popen(words, env=environment, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, process_group=0) as process:
        try:
            yield process
            expect(not process.poll(), f"failed: {command}")
        finally:
            with suppress(ProcessLookupError):
                os.killpg(process.pid, signal.SIGKILL)


def shell(command: str, **variables: object) -> list[bytes]:
    """Returns the sorted lines of the output, because filesystems list directories in different orders."""
    with background(command, **variables) as process:
        return sorted(process.communicate()[0].splitlines())


@contextmanager
def time_limit(lan: Lan, limit_s: float) -> Iterator[None]:
    """Kills the cluster when the time is up, because nothing else ends a call that hangs in a mount."""
    expired, finished = threading.Event(), threading.Event()

    def watch() -> None:
        finished.wait(limit_s)
        while not finished.is_set():
            expired.set()
            for process in lan.processes:
                process.kill()
            finished.wait(1)

    threading.Thread(target=watch, daemon=True).start()
    try:
        yield
    finally:
        finished.set()
        if expired.is_set():
            raise TimeoutError(f"not finished after {limit_s:.0f} s")


class Bench:
    """A cluster with its mounts, which adds what it measures to `rows`."""

    def __init__(self, lan: Lan, programs: Path, options: argparse.Namespace, rows: dict[str, Figures]) -> None:
        self.lan, self.programs, self.options, self.rows = lan, programs, options, rows
        self.processes: dict[Path, Process] = {}
        addresses = [f"{NET}.{slot}" for slot in range(1, NODES + 1)]
        members = ",".join(f"{address}:3030" for address in addresses)
        self.source = members
        if options.confined:
            self.source = f"--token-file={start_confined(programs, lan, addresses, members)}"
        else:
            for slot in range(1, NODES + 1):
                start_node(programs, lan, slot, "--members", members)
            wait_for_features(lan)

    @contextmanager
    def mount(self, *, is_near: bool = False, mbit: int = 0) -> Iterator[Path]:
        """Yields a fresh mount. Unmounting releases its leases, so that they do not slow later rows."""
        lan = self.lan
        lan.mbit, lan.mount_distance_ms = mbit or self.options.mbit, 0 if is_near else self.options.round_trip_ms
        lan.mount(self.programs / "quorumfs-mount", "--foreground", self.source)
        point = lan.mounts[-1]
        self.processes[point] = lan.processes[-1]
        yield point
        run("umount", "--internal-only", "--lazy", point)
        # This also detaches copies in other programs' mount namespaces, which would keep the mount running.
        point.rmdir()
        self.processes.pop(point).wait(60)

    def proc(self, mount: Path, file: str, field: str) -> int:
        return int(re.findall(rf"{field}:\s*(\d+)", Path(f"/proc/{self.processes[mount].pid}/{file}").read_text())[0])

    def counters(self, mounts: tuple[Path, ...]) -> Counter[str]:
        total: Counter[str] = Counter()
        for mount in mounts:
            total.update(json.loads(os.getxattr(mount, "user.quorumfs.statistics")).get("requests", {}))
            total["received_bytes"] += self.proc(mount, "net/dev", "eth0")
        return total

    @contextmanager
    def row(self, name: str, *mounts: Path, linger_s: float = 0) -> Iterator[Figures]:
        """Times the block, which may add figures. Bytes and requests are counted for another `linger_s`."""
        extra: Figures = {}
        with time_limit(self.lan, self.options.limit_seconds):
            before, began = self.counters(mounts), time.monotonic()
            yield extra
            seconds = time.monotonic() - began
            time.sleep(linger_s)
            figures = {"seconds": seconds, **{key: n - before[key] for key, n in self.counters(mounts).items()}, **extra}
        if "files" in extra:
            figures["ms_per_file"] = 1000 * seconds / extra["files"]
        self.rows[name] = {key: round(value, 3) for key, value in figures.items()}
        print(f"{self.programs.name} {name:23}", *(f"{key}={n}" for key, n in self.rows[name].items()), file=sys.stderr)

    def rest(self, seconds: float) -> None:
        time.sleep(min(seconds, self.options.rest_seconds))


def select_rows(tree: str, wanted: list[str] | None) -> list[str]:
    names = {name for name in wanted or ROWS if not re.match(TREES.get(tree, OTHER_TREE)[1], name)}
    for name in reversed(ROWS):
        if name in names:
            names.add(ROWS[name].after)
    return [name for name in ROWS if name in names]


def prepare_tree(local: Path, tree: str, photos: int) -> None:
    (local / "tree").mkdir(parents=True)
    if tree == "photos":
        generator = random.Random(1)
        for number in range(photos):
            year, month = 2020 + number // 60, number // 15 % 4 + 1
            photo = local / f"tree/{year}/{year}-{month:02}-15/IMG_{number:04}.jpg"
            photo.parent.mkdir(parents=True, exist_ok=True)
            photo.write_bytes(generator.randbytes(generator.randint(10**6, 3 * 10**6)))
            photo.with_suffix(".xmp").write_text(f"imported {generator.randbytes(1000).hex()}\n")
    else:
        find = SOURCES.get(tree, 'cd "$TREE"; find . ! -path "*/.git" ! -path "*/.git/*"')
        shell(f"{find} -type f -print0 | sort -z | tar cf - --null -T - | tar xf - -C $L/tree", L=local, TREE=tree)
    shell("tar cf $L/tree.tar -C $L tree", L=local)


def measure_shell(bench: Bench, *, is_team: bool = False) -> None:
    options, local = bench.options, bench.lan.directory / "local"
    names, model = select_rows(options.tree, options.rows), local / "model"
    common = {"L": local, "TEXTS": TREES.get(options.tree, OTHER_TREE)[0]}
    prepare_tree(local, options.tree, options.photos)
    if "git_clone" in names:
        shell(REPOSITORY, L=local)
    # A check takes leases, so files are only checked before the break and at the end.
    before_break = next((at for at, name in enumerate(names) if name.endswith("after_break")), len(names))
    model.mkdir()
    prefix, prelude, inventory = ("team_", KEEP_ATTRIBUTES, f"{INVENTORY}\n{ATTRIBUTES}") if is_team else ("", "", INVENTORY)
    with ExitStack() as stack:
        mounts = {letter: stack.enter_context(bench.mount()) for letter in "ABCD"}
        colleague = stack.enter_context(bench.mount()) if is_team else None
        if colleague:
            shell(f"{TEAM_TREE}; setfacl -m {TEAM_ACL} $MODEL $V; sync $V", L=local, MODEL=model, V=colleague)
        for part, pause_s in ((names[:before_break], 0), (names[before_break:], options.break_seconds)):
            if not part:
                continue
            on_disk = {**common, **dict.fromkeys(mounts, model), "OUT": local / "model-out"}
            expected = {name: shell(prelude + ROWS[name].command, **on_disk) for name in part}
            run("sync", "--file-system", local)
            time.sleep(pause_s)
            for name in part:
                command = ROWS[name].command
                bench.rest(ROWS[name].rest_s)
                with bench.row(prefix + name, *(mount for letter, mount in mounts.items() if f"${letter}" in command)):
                    lines = shell(prelude + command, **common, **mounts, OUT=local / "out")
                expect(lines == expected[name], f"{name} printed something else than on a local disk")
                if colleague and re.search(r"\bsync\b", command):
                    with time_limit(bench.lan, options.limit_seconds):
                        shell(READ_ALL, V=colleague)
            with bench.mount(is_near=True) as checker, time_limit(bench.lan, options.limit_seconds):
                differences = set(shell(inventory, V=checker)) ^ set(shell(inventory, V=model))
            expect(not differences, f"files differ from those on a local disk: {sorted(differences)[:10]}")
    if "rsync_out_first" in names:
        shell("diff -rq $L/out $L/tree >&2", L=local)


def small_file(number: int) -> tuple[str, str]:
    """Returns the path and content of a file of 0.2 to 4 kB, in a tree with 50 entries per directory."""
    generator = random.Random(number)
    content = f"{generator.randbytes(generator.randint(100, 2000)).hex()}\nneedle\n"
    return f"tree/d{number // 2500}/d{number // 50 % 50}/f{number % 50}", content


def populate(bench: Bench, files: int) -> None:
    with bench.mount(is_near=True) as mount, bench.row(f"populate_{files}", mount):
        for path, content in map(small_file, range(files)):
            if path.endswith("/f0"):
                (mount / path).parent.mkdir(parents=True)
            (mount / path).write_text(content)
        run("sync", mount)
    bench.rest(SETTLE_S)


def measure_scale(bench: Bench, files: int) -> None:
    for name, command in (("ls_lR", "ls -lR $A/tree | grep -c ^-"), ("grep", "grep -rl needle $A/tree | wc -l")):
        with bench.mount() as mount, bench.row(f"{name}_{files}", mount) as figures:
            expect(int(shell(command, A=mount)[0]) == files, f"{name} missed files")
            figures.update(files=files, peak_rss_mib=bench.proc(mount, "status", "VmHWM") / 1024)


def measure_random(bench: Bench, files: int) -> None:
    chosen = dict(map(small_file, random.Random(1).sample(range(files), min(files, SAMPLES))))
    size = sum(map(len, chosen.values()))
    with bench.mount() as mount, bench.row(f"random_{files}", mount, linger_s=1) as figures:
        read = {path: (mount / path).read_text() for path in chosen}
        figures.update(file_bytes=size, allowed_bytes=2 * size + (len(chosen) << 16))
    expect(read == chosen, "random files were read with other content than was written")


@contextmanager
def reading(mount: Path) -> Iterator[Callable[[], bool]]:
    """Reads the tree; yields a function that returns whether the reader is still running."""
    with background("grep -rc needle $A/tree | wc -l", A=mount) as reader:
        # Lets the prefetch window grow.
        time.sleep(0.3)
        expect(reader.poll() is None, "the reader ended too early; raise --files")
        yield lambda: reader.poll() is None


def write_files(bench: Bench, name: str, mount: Path, directory: str, goes_on: Callable[[], bool] = lambda: True) -> None:
    with bench.row(name, mount) as figures:
        files, deadline = 0, time.monotonic() + bench.options.seconds
        while not files or (time.monotonic() < deadline and goes_on()):
            (mount / directory / str(files)).write_text(small_file(files)[1])
            files += 1
        run("sync", mount / directory)
        figures["files"] = files


def check_files(bench: Bench, name: str, directory: str) -> None:
    with bench.mount(is_near=True) as checker:
        found = {int(file.name): file.read_text() for file in (checker / directory).iterdir()}
    written = {number: small_file(number)[1] for number in range(int(bench.rows[name]["files"]))}
    expect(found == written, f"{name} left other files than it wrote")


def measure_writer(bench: Bench) -> None:
    populate(bench, bench.options.files[0])
    for name, directory in (("writer_alone", "alone"), ("writer_next_to_reader", "new"), ("writer_in_read_tree", "tree/new")):
        with bench.mount() as writer, bench.mount() as reader:
            shell("mkdir $A; sync $A", A=writer / directory)
            if directory == "alone":
                write_files(bench, name, writer, directory)
            else:
                with reading(reader) as is_reading:
                    write_files(bench, name, writer, directory, is_reading)
        check_files(bench, name, directory)


def measure_watched(bench: Bench) -> None:
    for name, watch in (("copy_alone", ":"), ("copy_watched", "while :; do ls -l $B >/dev/null; sleep 1; done")):
        with bench.mount() as writer, bench.mount() as watcher:
            shell("mkdir $A; sync $A", A=writer / name)
            with background(watch, B=watcher / name):
                time.sleep(3)
                write_files(bench, name, writer, name)
        check_files(bench, name, name)


def measure_slow(bench: Bench) -> None:
    def probe(name: str, mount: Path, goes_on: Callable[[], bool]) -> None:
        with bench.row(name, mount) as figures, ExitStack() as stack:
            waits_ms: list[float] = []
            stack.callback(os.close, parent := os.open(mount, os.O_PATH))
            while len(waits_ms) < SAMPLES and goes_on():
                began = time.monotonic()
                os.stat("d", dir_fd=parent)
                waits_ms.append(1000 * (time.monotonic() - began))
                stack.callback(os.close, parent := os.open("d", os.O_PATH, dir_fd=parent))
                time.sleep(bench.options.seconds / SAMPLES)
            uncached = sorted(wait for wait in waits_ms if wait >= bench.options.round_trip_ms)
            expect(bool(uncached), "every stat was cached")
            figures.update(uncached=len(uncached), median_ms=statistics.median(uncached))
            figures.update(p90_ms=uncached[len(uncached) * 9 // 10], longest_ms=uncached[-1])

    populate(bench, bench.options.files[0])
    with bench.mount(is_near=True) as mount:
        # A chain of directories has no siblings to prefetch.
        shell("mkdir -p $A; sync $A", A=mount / ("d/" * SAMPLES))
    with bench.mount(mbit=SLOW_MBIT) as mount:
        probe("stat_alone", mount, lambda: True)
    with bench.mount(mbit=SLOW_MBIT) as mount, reading(mount) as is_reading:
        probe("stat_beside_reader", mount, is_reading)


MODES: dict[str, Callable[[Bench], None]] = {
    "shell": measure_shell,
    "team": partial(measure_shell, is_team=True),
    "writer": measure_writer,
    "slow": measure_slow,
    "watched": measure_watched,
}
MODES_BY_SIZE = {"scale": measure_scale, "random": measure_random}


def measure(programs: Path, options: argparse.Namespace) -> dict[str, Figures]:
    rows: dict[str, Figures] = {}
    for work in (MODES[mode] for mode in options.modes if mode in MODES):
        with network(options.mbit) as lan:
            work(Bench(lan, programs, options, rows))
    by_size = [MODES_BY_SIZE[mode] for mode in options.modes if mode in MODES_BY_SIZE]
    for files in options.files if by_size else []:
        with network(options.mbit) as lan:
            populate(bench := Bench(lan, programs, options, rows), files)
            for sized_work in by_size:
                sized_work(bench, files)
    return rows


def speedups(baseline: dict[str, Figures], rows: dict[str, Figures]) -> Figures:
    def cost(figures: Figures) -> float:
        return next(figures[key] for key in ("median_ms", "ms_per_file", "seconds") if key in figures)

    ratios = {name: cost(baseline[name]) / cost(rows[name]) for name in rows}
    if of_shell := [ratios[name] for name in ROWS if name in ratios]:
        ratios["shell_geometric_mean"] = statistics.geometric_mean(of_shell)
    return {name: round(ratio, 2) for name, ratio in ratios.items()}


def compare_team(rows: dict[str, Figures]) -> Figures:
    """Prints and returns the time of each row of `team` divided by that of `shell`."""
    seconds = {name: (rows[name]["seconds"], rows[f"team_{name}"]["seconds"]) for name in ROWS if name in rows}
    ratios = {name: team / plain for name, (plain, team) in seconds.items()}
    ratios["geometric_mean"] = statistics.geometric_mean(ratios.values())
    print(f"{'':23} {'plain, s':>9} {'team, s':>9} {'ratio':>6}", file=sys.stderr)
    for name, ratio in ratios.items():
        times = " ".join(f"{value:9.3f}" for value in seconds.get(name, ()))
        print(f"{name:23} {times:19} {ratio:6.2f}", file=sys.stderr)
    return {name: round(ratio, 2) for name, ratio in ratios.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("programs", type=Path, nargs="+", help="directories of quorumfs, quorumfs-node and quorumfs-mount")
    add("--modes", nargs="+", choices=[*MODES, *MODES_BY_SIZE], default=["shell"])
    add("--round-trip-ms", type=float, default=5, help="between a mount and a node (5)")
    add("--mbit", type=int, default=400, help="bandwidth of each link (400)")
    add("--confined", action="store_true", help="use TLS and a mount token")
    add("--tree", default="python", help="python (Debian's standard library), node_modules (npm's), photos or a directory")
    add("--photos", type=int, default=120, help="number of generated photos (120)")
    add("--rows", type=lambda text: text.split(","), metavar="A,B", help="these, and those they build on: " + " ".join(ROWS))
    add("--break-seconds", type=float, default=75, help="length of the break (75); 25 suffices to lose all leases")
    add("--rest-seconds", type=float, default=12, help="limit for the other rests (12)")
    add("--files", nargs="+", type=int, default=[20_000, 200_000], help="tree sizes; `writer` and `slow` use the first")
    add("--seconds", type=float, default=5, help="duration of a row of `writer`, `slow` and `watched` (5)")
    add("--limit-seconds", type=float, default=900, help="fail if a row takes longer (900)")
    options = parser.parse_args()
    if unknown := set(options.rows or []) - set(select_rows(options.tree, None)):
        parser.error(f"no such rows for this tree: {' '.join(sorted(unknown))}")
    if "team" in options.modes and "shell" not in options.modes:
        options.modes.insert(0, "shell")
    if options.mbit <= 0:
        parser.error("--mbit must be positive")
    if os.geteuid() != 0:
        parser.error("network namespaces and mounts need root")
    # So that the cluster is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    runs = [measure(programs.resolve(), options) for programs in options.programs]
    result = {"options": vars(options), "runs": runs, "speedups": [speedups(runs[0], rows) for rows in runs[1:]]}
    if "team" in options.modes:
        result["team_ratios"] = [compare_team(rows) for rows in runs]
    print(json.dumps(result, default=str))


if __name__ == "__main__":
    main()
