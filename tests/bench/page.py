"""Turns the results of report.py into the tables of the benchmark page and the README, and into a chart."""

import json
import math
import sys
from collections.abc import Iterable
from html import escape
from pathlib import Path
from typing import NamedTuple, NotRequired, TypedDict

RESULTS = "tests/bench/results.json"
PAGE = "node/docs/benchmarks.md"
CHART = "node/docs/benchmarks.svg"
README = "README.md"
BEGIN, END = "<!-- benchmark:begin -->", "<!-- benchmark:end -->"
NAMES = {"quorumfs": "QuorumFS", "moosefs": "MooseFS", "cephfs": "CephFS"}
PEERS = ["moosefs", "cephfs"]


class Measurement(TypedDict):
    version: str
    date: str
    machine: str
    rows: dict[str, float]
    # The same rows on plain ext4, in the parts that have no peers.
    ext4: NotRequired[dict[str, float]]


class Results(TypedDict):
    settings: dict[str, float]
    # By part, then by system. A system that was not measured is absent.
    parts: dict[str, dict[str, Measurement]]


class Row(NamedTuple):
    key: str
    label: str
    unit: str
    # The row's label in the README, where it has no heading and no neighbours to explain it. Other rows are omitted there.
    headline: str = ""


COST_UNITS = {"s", "ms", "median ms", "MB"}
LINK_SHARE = "% of the links' limit"
TITLES = {
    "services": "Databases and images",
    "loopback": "On loopback",
    "links": "On {mbit:g} Mbit/s links",
    "shell": "A source tree, {round_trip_ms:g} ms away",
    "start": "A server with 20 TB",
    "hard-disk": "On modelled hard disks",
    "samba": "Through Samba",
}
ROWS = {
    "services": [
        Row("read_depth_1", "Random 4 KiB reads", "per s", "Random 4 KiB reads of a disk image"),
        Row("read_depth_16", "The same, 16 at a time", "per s"),
        Row("used_read_depth_1", "Reads of a used image", "per s"),
        Row("used_read_depth_16", "The same, 16 at a time", "per s"),
        Row("write_depth_1", "Direct 4 KiB writes", "per s", "Direct 4 KiB writes to a disk image"),
        Row("write_depth_16", "The same, 16 at a time", "per s"),
        Row("write_threads_16", "The same, from 16 threads", "per s"),
        Row("write_dsync", "Direct writes with `O_DSYNC`", "per s"),
        Row("write_fdatasync", "Overwrites with `fdatasync`", "per s"),
        Row("sqlite_wal", "SQLite in WAL mode", "per s"),
        Row("pgbench_1", "pgbench, one client", "per s"),
        Row("pgbench_8", "pgbench, eight clients", "per s", "PostgreSQL transactions of eight pgbench clients"),
        Row("write_large", "Write an image", "MB/s", "Write a disk image"),
        Row("read_large", "Read it, cold", "MB/s", "Read an uncached disk image"),
    ],
    "loopback": [
        Row("seq_write_MBps", "Write and `fsync` a large file", "MB/s"),
        Row("seq_read_cold_MBps", "Read it, cold", "MB/s"),
        Row("seq_read_warm_MBps", "Read it, cached", "MB/s"),
        Row("write_fsync_4k_per_s", "4 KiB writes with `fsync`", "per s"),
        Row("create_write4k_per_s", "New 4 KiB files", "per s", "Create 4 KiB files over loopback"),
        Row("readdir_10k_ms", "List and `stat` 10,000 files", "ms"),
        Row("sqlite_txn_per_s", "SQLite transactions", "per s"),
        Row("rename_per_s", "`rename`", "per s"),
        Row("unlink_per_s", "`unlink`", "per s"),
    ],
    "links": [
        Row("one mount writes", "One mount writes", LINK_SHARE),
        Row("three mounts write", "Three mounts write", LINK_SHARE, "Three mounts write over {mbit:g} Mbit/s links"),
        Row("one mount reads", "One mount reads", LINK_SHARE),
        Row("three mounts read", "Three mounts read", LINK_SHARE),
        Row("fsync beside writers, median ms", "`fsync` beside large writes", "median ms"),
    ],
    "shell": [
        Row("untar", "Untar", "s", "Untar a source tree {round_trip_ms:g} ms away"),
        Row("ls_lR_first", "First `ls -lR`", "s"),
        Row("grep_first", "First `grep -r`", "s", "First `grep -r` of a source tree {round_trip_ms:g} ms away"),
        Row("grep_again", "`grep -r` again", "s"),
        Row("rsync_out_first", "`rsync` out", "s"),
        Row("import_first", "First Python imports", "s"),
        Row("import_again", "Python imports again", "s"),
        Row("cp_a_in", "`cp -a` in", "s"),
        Row("rsync_in", "`rsync` in", "s"),
        Row("cp_r_within", "`cp -r` within the mount", "s"),
        Row("git_clone", "`git clone`", "s"),
        Row("git_checkout", "`git checkout`", "s"),
        Row("git_status", "`git status`", "s"),
        Row("git_add_commit", "`git add` and commit", "s"),
        Row("grep_after_break", "`grep -r` after a break", "s"),
        Row("git_status_after_break", "`git status` after a break", "s"),
        Row("chmod_R", "`chmod -R`", "s"),
        Row("sed_i", "`sed -i`", "s"),
        Row("cp_over", "`cp -r` over existing files", "s"),
        Row("rm_rf_other", "`rm -rf`", "s"),
        Row("one_directory", "Two mounts fill one directory", "s"),
        Row("watched_copy", "Copy into a watched directory", "s"),
        Row("sqlite_100", "100 SQLite transactions", "s"),
    ],
    "start": [
        Row("full_s", "Start after a crash", "s"),
        Row("full_mb", "Peak memory", "MB"),
        Row("mb_per_tb", "Memory per further TB", "MB"),
    ],
}
# These parts are compared with ext4 instead of the peers, so the chart and the README omit them.
ROWS_BESIDE_EXT4 = {
    "hard-disk": [
        Row("read_s_per_gb", "One cold reader", "disk s per GB"),
        Row("read_bytes", "The same", "bytes read per byte"),
        Row("read_bytes_large_readahead", "The same", "with 8 MiB readahead"),
        Row("scrub_bytes", "One scrub (ext4: one read)", "with 8 MiB readahead"),
        Row("delete_share", "Deleting a large file", "share of the disk time to read it"),
    ],
    "samba": [
        Row("small_files_per_s", "Copy 4 KiB files in", "per s"),
        Row("requests_per_file", "The same", "cluster requests per file"),
        Row("server_copy_MBps", "Server-side copy", "MB/s"),
    ],
}
PARTS = ROWS | ROWS_BESIDE_EXT4


class Line(NamedTuple):
    """A row with the values of the systems that were measured."""

    title: str
    row: Row
    values: dict[str, float]

    def speedups(self) -> dict[str, float]:
        """Returns the speed of QuorumFS as a multiple of each peer's."""
        exponent = -1 if self.row.unit in COST_UNITS else 1
        peers = [peer for peer in PEERS if {peer, "quorumfs"} <= self.values.keys()]
        return {peer: (self.values["quorumfs"] / self.values[peer]) ** exponent for peer in peers}

    def ratio(self) -> float | None:
        return min(self.speedups().values(), default=None)

    def is_lost(self) -> bool:
        ratio = self.ratio()
        return ratio is not None and round(ratio, 2) < 1


def load(root: Path) -> Results:
    results: Results = json.loads((root / RESULTS).read_text())
    return results


def sections(results: Results) -> list[list[Line]]:
    def line(part: str, row: Row) -> Line:
        measured = results["parts"].get(part, {})
        values = {system: result["rows"][row.key] for system, result in measured.items() if result["rows"].get(row.key)}
        return Line(TITLES[part].format(**results["settings"]), row, values)

    return [[line(part, row) for row in rows] for part, rows in ROWS.items()]


def number(value: float, digits: int = 3) -> str:
    return f"{float(f'{value:.{digits}g}'):,.{max(0, digits - 1 - math.floor(math.log10(value)))}f}"


def ratio_text(line: Line) -> str:
    ratio = line.ratio()
    return "–" if ratio is None else f"{ratio:.2f}" if ratio < 2 else number(ratio, 2)


def table(heading: str, lines: list[Line]) -> str:
    text = f"| {heading} | {' | '.join(NAMES.values())} | Ratio |\n|---|---:|---:|---:|---:|\n"
    for line in lines:
        scale, digits = (100 if line.row.unit == LINK_SHARE else 1), (2 if line.row.unit in (LINK_SHARE, "s") else 3)
        cells = [number(line.values[name] * scale, digits) if name in line.values else "not measured" for name in NAMES]
        ratio = f"**{ratio_text(line)}**" if line.is_lost() else ratio_text(line)
        text += f"| {line.row.label}, {line.row.unit} | {' | '.join(cells)} | {ratio} |\n"
    return text


def ext4_table(part: str, result: Measurement) -> str:
    text = f"| {TITLES[part]} | QuorumFS | ext4 | Multiple |\n|---|---:|---:|---:|\n"
    for row in ROWS_BESIDE_EXT4[part]:
        ours, plain = result["rows"].get(row.key), result["ext4"].get(row.key)
        cells = [number(value) if value else "–" for value in (ours, plain, ours and plain and ours / plain)]
        text += f"| {row.label}, {row.unit} | {' | '.join(cells)} |\n"
    return text


def legend(lines: list[Line]) -> str:
    lost, compared = sum(line.is_lost() for line in lines), sum(line.ratio() is not None for line in lines)
    text = "*Ratio* is the speed of QuorumFS divided by that of the faster peer. "
    text += f"It is below 1, and bold, in {lost} of the benchmark's {compared} comparisons."
    if any(len(line.speedups()) == 1 for line in lines):
        text += " Where a peer was not measured, the ratio refers to the other one."
    return text + "\n"


def conditions(results: Results, parts: Iterable[str]) -> str:
    """Returns a sentence for each group of tables that were measured alike."""
    groups: dict[str, list[str]] = {}
    for part in filter(results["parts"].get, parts):
        measured = results["parts"][part]
        versions = ", ".join(f"{NAMES[system]} {result['version']}" for system, result in measured.items())
        dates = " and ".join(sorted({result["date"] for result in measured.values()}))
        machine = next(iter(measured.values()))["machine"]
        groups.setdefault(f"on {dates} with {versions}, on {machine}", []).append(TITLES[part].format(**results["settings"]))
    subjects = ["Measured"] if len(groups) == 1 else ["; ".join(f"*{title}*" for title in titles) + ": measured" for titles in groups.values()]
    return "".join(f"{subject} {how}.\n" for subject, how in zip(subjects, groups, strict=True))


def chart(parts: list[list[Line]]) -> str:
    """Draws each speedup on a logarithmic axis. The chart has its own background, so it suits light and dark pages."""
    width, left, right, top, step = 760, 250, 730, 84, 21
    bottom = top + step * sum(len(lines) + 1 for lines in parts)
    speedups = [value for lines in parts for line in lines for value in line.speedups().values()]
    low, high = math.floor(math.log2(min([0.5, *speedups]) / 1.1)), math.ceil(math.log2(max([2, *speedups]) * 1.1))

    def x_of(value: float) -> float:
        return round(left + (right - left) * (math.log2(value) - low) / (high - low), 1)

    def text(x: float, y: float, words: str, attributes: str = "") -> str:
        return f'<text x="{x}" y="{y + 4}" {attributes}>{escape(words.replace("`", ""))}</text>'

    def marker(peer: str, x: float, y: float) -> str:
        if peer == "moosefs":
            return f'<circle cx="{x}" cy="{y}" r="5.5" fill="#0969da"/>'
        return f'<path d="M{x} {y - 6}l6 6l-6 6l-6 -6z" fill="#f0a020" stroke="#6b4300"/>'

    title, even = "Speed of QuorumFS as a multiple of each peer's", x_of(1)
    shapes = [
        f"<title>{title}</title>",
        f'<rect x="0.5" y="0.5" width="{width - 1}" height="{bottom + 31}" rx="6" fill="#fff" stroke="#d0d7de"/>',
        f'<rect x="{left}" y="{top}" width="{even - left:.1f}" height="{bottom - top}" fill="#ffebe9"/>',
        text(16, 22, title, 'font-size="15" font-weight="bold"'),
        text(even - 8, top - 34, "← slower", 'text-anchor="end" fill="#b3202c"'),
        text(even + 8, top - 34, "faster →"),
    ]
    for x, peer in zip((550, 660), PEERS, strict=True):
        shapes += [marker(peer, x, 22), text(x + 11, 22, NAMES[peer])]
    for power in range(low, high + 1):
        tick, label = x_of(2**power), f"{2**power}×" if power >= 0 else f"1/{2**-power}"
        shapes.append(f'<path d="M{tick} {top}V{bottom}" stroke="{"#d0d7de" if power else "#1f2328"}"/>')
        shapes += [text(tick, y, label, 'text-anchor="middle"') for y in (top - 12, bottom + 14)]
    y = top - step // 2
    for lines in parts:
        shapes.append(text(16, y := y + step, lines[0].title, 'font-weight="bold"'))
        for line in lines:
            shapes.append(text(28, y := y + step, line.row.label, 'fill="#b3202c"' if line.is_lost() else ""))
            shapes.append(f'<path d="M{left} {y}H{right}" stroke="#d0d7de" stroke-dasharray="1 3"/>')
            shapes += [marker(peer, x_of(value), y) for peer, value in line.speedups().items()]
            if line.ratio() is None:
                shapes.append(text(even + 8, y, "not measured", 'fill="#59636e"'))
    size = f'width="{width}" height="{bottom + 32}" viewBox="0 0 {width} {bottom + 32}"'
    style = 'font-family="Helvetica, Arial, sans-serif" font-size="13" fill="#1f2328"'
    return "\n".join([f'<svg xmlns="http://www.w3.org/2000/svg" {size} {style}>', *shapes, "</svg>\n"])


def replace_generated(file: Path, blocks: list[str]) -> None:
    before, _, rest = file.read_text().partition(BEGIN)
    _, found, after = rest.partition(END)
    if not found:
        sys.exit(f"{file} lacks the lines {BEGIN} and {END}; add them and repeat with --render")
    file.write_text("\n".join([f"{before}{BEGIN}\n", *blocks, f"{END}{after}"]))
    print(f"wrote {file}")


def with_headline(line: Line, settings: dict[str, float]) -> Line:
    label = line.row.headline.format(**settings) or f"{line.title}: {line.row.label}"
    return line._replace(row=line.row._replace(label=label))


def write(root: Path) -> None:
    results = load(root)
    parts = sections(results)
    lines = [line for part in parts for line in part]
    (root / CHART).write_text(chart(parts))
    image = f"![Speed of QuorumFS relative to MooseFS and CephFS; the tables give the values]({Path(CHART).name})\n"
    tables = [table(part[0].title, part) for part in parts]
    tables += [ext4_table(part, result) for part in ROWS_BESIDE_EXT4 for result in results["parts"].get(part, {}).values()]
    replace_generated(root / PAGE, [conditions(results, PARTS), image, legend(lines), *tables])
    # The README's selection always includes the worst result.
    worst = min(lines, key=lambda line: line.ratio() or math.inf)
    selection = [with_headline(line, results["settings"]) for line in lines if line.row.headline or line is worst]
    replace_generated(root / README, [table("Workload", selection), legend(lines) + conditions(results, ROWS)])
