#!/usr/bin/env python3
"""Measures QuorumFS, MooseFS and CephFS, and writes the results into node/docs/benchmarks.md and README.md.

Each part (services, loopback, links, shell) runs on a fresh three-node cluster of each system, one cluster at a time. The results
are saved to tests/bench/results.json after each cluster. A part that fails is shown as not measured, and the exit
status is then 1. The parts hard-disk and samba compare QuorumFS with ext4 instead, and need no peers.
The part start runs on one server, and omits CephFS, whose disks cannot be filled without payload.
lan.py, services.py and beside_ext4.py list the Debian packages that they need.
"""

import argparse
import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import asdict, dataclass
from pathlib import Path

import page
import services
import start
from daily import NODES, REPOSITORY, ROWS, TREES, prepare_tree, shell, time_limit
from lan import MOUNTS, SYSTEMS, Lan, measure, network, start_system

HERE = Path(__file__).resolve().parent
# The limit for one part on one system, so that a system that hangs leaves time for the others.
PART_S_MAX = 1200
# No part is started with less time than this, because it could not finish.
PART_S_MIN = 30
VERSION_COMMANDS = {"moosefs": ["mfsmaster", "-v"], "cephfs": ["ceph-mon", "--version"]}


@dataclass(frozen=True)
class Settings:
    loopback_row_s: int = 2
    links_row_s: float = 6
    mbit: int = 400
    round_trip_ms: float = 5
    # Longer than a QuorumFS mount keeps its metadata while it is idle.
    break_s: float = 75
    rest_s: float = 2


SMOKE = Settings(loopback_row_s=1, links_row_s=0.3, break_s=1, rest_s=0)
# These rows have a fixed size.
NOT_IN_SMOKE = {"readdir_10k_ms", "rename_per_s", "unlink_per_s", *list(ROWS)[2:]}


def measure_loopback(lan: Lan, settings: Settings) -> dict[str, float]:
    names = [row.key for row in page.ROWS["loopback"] if settings != SMOKE or row.key not in NOT_IN_SMOKE]
    options = ["--keep", "--rows", ",".join(names), "--seconds", str(settings.loopback_row_s)]
    result = json.loads(subprocess.check_output([sys.executable, HERE / "fsbench", lan.mounts[0], *options]))
    if "readdir_entries" in result["notes"]:
        # The system could not create the whole directory in time, so its listing is not comparable.
        del result["rows"]["readdir_10k_ms"]
    return {name: value for name, value in result["rows"].items() if value}


def measure_services(lan: Lan, settings: Settings) -> dict[str, float]:
    bench = services.Services(lan, *((1, 16) if settings == SMOKE else (4, 512)))
    return {row: bench.measure(row)["per_s"] for row in services.ROWS}


def measure_links(lan: Lan, settings: Settings) -> dict[str, float]:
    return measure(lan, NODES, settings.links_row_s)


def measure_shell(lan: Lan, settings: Settings) -> dict[str, float]:
    local, rows = lan.directory / "local", {}
    prepare_tree(local, "python", 0)
    shell(REPOSITORY, L=local)
    variables = {"L": local, "OUT": local / "out", "TEXTS": TREES["python"][0], **dict(zip("ABCD", lan.mounts, strict=True))}
    for name in (row.key for row in page.ROWS["shell"] if settings != SMOKE or row.key not in NOT_IN_SMOKE):
        time.sleep(settings.break_s if name == "grep_after_break" else min(ROWS[name].rest_s, settings.break_s))
        began = time.monotonic()
        shell(ROWS[name].command, **variables)
        rows[name] = time.monotonic() - began
    return rows


def measure_beside_ext4(part: str, programs: Path, settings: Settings, limit_s: float) -> dict[str, dict[str, float]]:
    sizes = ["--mib", "16", "--deleted-mib", "128"] if settings == SMOKE else []
    # `timeout` sends SIGTERM first, which lets the driver clean up.
    driver = ["timeout", "--foreground", "--kill-after=30", f"{limit_s:.0f}", sys.executable, "-B", str(HERE / "beside_ext4.py")]
    rows: dict[str, dict[str, float]] = json.loads(subprocess.check_output([*driver, part, "--programs", str(programs), *sizes]))
    return rows


def rounded(rows: dict[str, float]) -> dict[str, float]:
    return {name: float(f"{value:.4g}") for name, value in rows.items()}


def measure_part(part: str, system: str, programs: Path, settings: Settings, limit_s: float) -> page.Measurement:
    if limit_s < PART_S_MIN:
        raise TimeoutError("no time left")
    command = VERSION_COMMANDS.get(system, [str(programs / "quorumfs-node"), "--version"])
    version = re.findall(r"\d+\.\d+\.\d+", subprocess.check_output(command, text=True))[0]
    date = time.strftime("%Y-%m-%d", time.gmtime())
    if part in page.ROWS_BESIDE_EXT4:
        both = measure_beside_ext4(part, programs, settings, limit_s)
        return {"version": version, "date": date, "machine": describe_machine(), "rows": rounded(both[system]), "ext4": rounded(both["ext4"])}
    if part == "start":
        rows = rounded(start.measure(system, programs, 1 if settings == SMOKE else start.TERABYTES))
        return {"version": version, "date": date, "machine": describe_machine(), "rows": rows}
    work, mbit, distance_ms, mounts = {
        "services": (measure_services, services.FAST_MBIT, 0.0, services.MOUNTS),
        "loopback": (measure_loopback, 0, 0.0, 1),
        "links": (measure_links, settings.mbit, 0.0, MOUNTS),
        "shell": (measure_shell, settings.mbit, settings.round_trip_ms, 4),
    }[part]
    with network(mbit, mount_distance_ms=distance_ms) as lan, time_limit(lan, limit_s):
        start_system(system, programs, lan, NODES, mounts)
        time.sleep(settings.rest_s)
        rows = rounded(work(lan, settings))
    return {"version": version, "date": date, "machine": describe_machine(), "rows": rows}


def describe_machine() -> str:
    cpu = re.findall(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text()) or [os.uname().machine]
    memory_gib = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") / (1 << 30)
    name, kernel = re.sub(r"\((R|TM)\)", "", cpu[0]), os.uname().release.split("-")[0]
    return f"{os.cpu_count()} cores ({name}), {memory_gib:.0f} GiB of memory, Linux {kernel}"


def measure_all(arguments: argparse.Namespace, root: Path) -> bool:
    """Measures the selected parts and systems, and saves the results; returns whether all rows were measured."""
    settings = SMOKE if arguments.smoke else Settings()
    results: page.Results = {"settings": asdict(settings), "parts": {}}
    if arguments.only and (root / page.RESULTS).exists():
        saved = page.load(root)
        if saved["settings"] != results["settings"]:
            sys.exit("the saved results have other settings; measure everything, without --only")
        results = saved
    parts = [part for part in page.PARTS if part in arguments.only] or list(page.PARTS)
    systems = [system for system in SYSTEMS if system in arguments.only] or SYSTEMS
    for part in parts:
        kept = (result for system, result in results["parts"].get(part, {}).items() if system not in systems)
        if any(result["machine"] != describe_machine() for result in kept):
            sys.exit(f"the saved results of {part} are from another machine; measure all systems with --only {part}")
    began, incomplete = time.monotonic(), []

    def say(text: str) -> None:
        print(f"[{time.strftime('%M:%S', time.gmtime(time.monotonic() - began))}] {text}", flush=True)

    for part in parts:
        for system in systems:
            if (part in page.ROWS_BESIDE_EXT4 and system in page.PEERS) or (part, system) == ("start", "cephfs"):
                continue
            say(f"{part} on {system}")
            measured = results["parts"].setdefault(part, {})
            measured.pop(system, None)
            limit_s = min(PART_S_MAX, began + arguments.max_minutes * 60 - time.monotonic())
            try:
                measured[system] = measure_part(part, system, arguments.programs.resolve(), settings, limit_s)
                say(json.dumps(measured[system]["rows"]))
            # lan.py reports its failures with sys.exit.
            except (OSError, ValueError, LookupError, subprocess.SubprocessError, SystemExit) as error:
                say(f"{part} on {system} FAILED: {error}")
            expected = {row.key for row in page.PARTS[part]} - (NOT_IN_SMOKE if arguments.smoke else set())
            if system not in measured or expected - measured[system]["rows"].keys():
                incomplete.append(f"--only {part} {system}")
            (root / page.RESULTS).write_text(json.dumps(results, indent=1) + "\n")
    say("incomplete; repeat with " + ", then ".join(incomplete) if incomplete else "done")
    return not incomplete


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("--programs", type=Path, help="directory of quorumfs, quorumfs-node and quorumfs-mount")
    add("--only", nargs="+", choices=[*SYSTEMS, *page.PARTS], default=[], help="measure these again and keep the rest")
    add("--max-minutes", type=float, default=60, help="give up the parts that are unfinished after this time (60)")
    add("--smoke", action="store_true", help="try everything at a tiny size, and write below target/bench-smoke")
    add("--render", action="store_true", help="write the pages from the saved results, without measuring")
    arguments = parser.parse_args()
    root = repository = HERE.parent.parent
    if arguments.smoke:
        root = repository / "target/bench-smoke"
        for file in (page.RESULTS, page.PAGE):
            (root / file).parent.mkdir(parents=True, exist_ok=True)
        for file in (page.PAGE, page.README):
            shutil.copy(repository / file, root / file)
    if arguments.render and not (root / page.RESULTS).exists():
        parser.error(f"{root / page.RESULTS} does not exist; measure first")
    if not arguments.render and (os.geteuid() != 0 or not arguments.programs):
        parser.error("measuring needs root and --programs")
    # So that the cluster is removed.
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    is_complete = arguments.render or measure_all(arguments, root)
    page.write(root)
    sys.exit(0 if is_complete else 1)


if __name__ == "__main__":
    main()
