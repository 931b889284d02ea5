#!/usr/bin/env python3
"""Compares two builds on loopback, on a machine whose speed drifts by more than they differ.

Both clusters run at once, and take turns at short runs of each row of fsbench. A row's result is the median of the
ratios of neighbouring runs, with their quartiles. Above 1, the second build is faster. Needs root, fio, git and iproute2.
"""

import argparse
import os
import shutil
import signal
import statistics
import sys
import tempfile
from contextlib import ExitStack
from importlib.machinery import SourceFileLoader
from importlib.util import module_from_spec, spec_from_loader
from pathlib import Path
from types import ModuleType

from lan import network, start_quorumfs

NODES = 3
# Short runs see the same state of the machine. The rows that fsbench runs on 10,000 files get this many.
FILES = 3000
SECONDS = 0.4
# These rows report a time, and all others a rate.
TIMES = ("readdir_10k_ms", "untar_s", "git_clone_s", "rm_rf_s")


def load_fsbench() -> ModuleType:
    loader = SourceFileLoader("fsbench", str(Path(__file__).with_name("fsbench")))
    spec = spec_from_loader("fsbench", loader)
    assert spec
    module = module_from_spec(spec)
    loader.exec_module(module)
    vars(module)["NFILES"] = FILES
    return module


def start(stack: ExitStack, programs: Path) -> Path:
    """Returns the mount point of a new cluster. As in the published results, it cannot read the nodes' files directly."""
    lan = stack.enter_context(network(0))
    start_quorumfs(programs.resolve(), lan, NODES, 1)
    return lan.mounts[0]


def commit(directory: Path) -> None:
    """Keeps the deferred changes of one build from slowing the next run of the other."""
    descriptor = os.open(directory, os.O_RDONLY)
    os.fsync(descriptor)
    os.close(descriptor)


def measure(fsbench: ModuleType, mounts: list[Path], rows: list[str], rounds: int) -> dict[str, list[float]]:
    ratios: dict[str, list[float]] = {row: [] for row in rows}
    with tempfile.TemporaryDirectory() as scratch:
        for number in range(rounds):
            directories = [mount / str(number) for mount in mounts]
            benches = [fsbench.Bench(str(directory), SECONDS, scratch) for directory in directories]
            for directory in directories:
                directory.mkdir()
            for row in rows:
                values = [0.0, 0.0]
                for build in (number % 2, 1 - number % 2):
                    values[build] = getattr(benches[build], row)()
                    commit(directories[build])
                ratios[row].append(values[0] / values[1] if row in TIMES else values[1] / values[0])
            for directory in directories:
                shutil.rmtree(directory)
                commit(directory.parent)
            print(f"round {number + 1} of {rounds}", file=sys.stderr)
    return ratios


def main() -> None:
    fsbench = load_fsbench()
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("programs", type=Path, nargs=2, help="directories with quorumfs-node and quorumfs-mount")
    parser.add_argument("--rows", nargs="+", choices=fsbench.ROWS, default=fsbench.ROWS, metavar="ROW", help="rows of fsbench (all)")
    parser.add_argument("--rounds", type=int, default=12, help="pairs of runs per row, at least 2 (12)")
    options = parser.parse_args()
    if options.rounds < 2:
        parser.error("quartiles need at least 2 rounds")
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
    with ExitStack() as stack:
        mounts = [start(stack, programs) for programs in options.programs]
        ratios = measure(fsbench, mounts, options.rows, options.rounds)
    for row, values in ratios.items():
        low, median, high = statistics.quantiles(values, n=4, method="inclusive")
        print(f"{row:26}{median:.2f} ({low:.2f} to {high:.2f})")
    print(f"{'geometric mean':26}{statistics.geometric_mean(map(statistics.median, ratios.values())):.2f}")


if __name__ == "__main__":
    main()
