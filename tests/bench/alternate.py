#!/usr/bin/env python3
"""Runs commands in turns, and prints the median of each figure with its range, because single runs differ by a third.

Each command is one argument, and prints a JSON object of rows as its last line, as services.py and interfaces.py do:

  alternate.py './services.py quorumfs --programs OLD' './services.py quorumfs --programs NEW' './services.py moosefs'
"""

import argparse
import json
import statistics
import subprocess
from collections import defaultdict


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("commands", nargs="+", metavar="COMMAND")
    parser.add_argument("--rounds", type=int, default=5, help="runs of each command (5)")
    options = parser.parse_args()
    commands: list[str] = options.commands
    figures: dict[str, list[list[float]]] = defaultdict(lambda: [[] for _ in commands])
    for _ in range(options.rounds):
        for column, command in enumerate(commands):
            rows = json.loads(subprocess.check_output(["sh", "-c", command]).splitlines()[-1])
            rows.pop("system", None)
            for row, values in rows.items():
                for name, value in values.items():
                    figures[f"{row} {name}"][column].append(value)
    for name, columns in figures.items():
        cells = (f"{statistics.median(runs):.5g} ({min(runs):.4g} to {max(runs):.4g})" if runs else "" for runs in columns)
        print(f"{name:32}" + "".join(f"{cell:26}" for cell in cells))


if __name__ == "__main__":
    main()
