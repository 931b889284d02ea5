"""Spends a fixed time on the tests and the judges. `scripts/test.sh soak` builds them, and then calls this.

A check runs once per commit. A judge gets a small batch of new seeds in each of its turns. Two lanes run side by side, each one job at a
time: the tests that need real time, and at the lowest priority the simulations, which get the CPU time that those leave idle.

Invariants:
- No job outlives the time limit. One that is stopped counts for nothing, and is repeated with the same seeds in its next turn.
- Progress is saved after each job, so a later run on the same sources continues from there.
- A job that has failed is never repeated, and fails every later run on the same sources.
"""

import argparse
import contextlib
import hashlib
import json
import os
import random
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
from dataclasses import asdict, dataclass, field
from pathlib import Path

# The time that a stopped job has to unmount and clean up. nextest kills its tests after 10 s.
CLEANUP_S = 15
POLL_S = 0.1
# The suites are cut into parts, so that a short run finishes some of them.
TEST_PARTS = 40
SCENARIO_PARTS = 10
# How nextest, the simulator, the judges of tests/cluster and tests/systemd report a failure while they keep running.
FAILURE = re.compile(r"^ *(FAIL|TIMEOUT|ABORT|SIG[A-Z]+) \[|^seed \d+: |^--- QUORUMFS_TEST_SEED=|^WRONG |^FAILED ", re.MULTILINE)

RESTORES = "test(=backup::restores::random_restores_are_right_and_harmless)"
THEFTS = "test(=access::thefts::stolen_machine_is_shut_out_and_others_work)"
VOLUMES = "test(=containers::histories::volumes_have_one_writer_and_recover)"
FOLDERS = "test(=access::permissions::folders::teams_share_their_work_and_nothing_else)"
JOURNAL = "test(=journal::journal_tells_who_did_what_and_undo_spares_others)"
DOCTOR = "test(=setup::doctor::doctor_fails_exactly_if_the_node_does)"
# The other tests whose calls or faults depend on the seed.
RANDOM_TESTS = {
    "permissions": f"binary(cluster) and test(/^access::permissions::/) and not {FOLDERS}",
    "calls on mounts": "binary(cluster) and test(/^mount::(at_once|creations|like_disk|like_local)::/)",
    "crashes": "binary(cluster) and test(/^(deferred::order|durability::acknowledged|failover::leaders|s3::consistency)::/)",
    "damage": "binary(cluster) and test(/^(disks::faults|durability::content|failover::damage)::/)",
    "models of the metadata": "package(quorumfs-metadata) and test(/^tests::(against_model|compaction|events|key_listing|omissions"
    "|quotas|ranges|recounts|retained|scopes|shrinking|snapshots)::/)",
    "models of the mount": "package(quorumfs-fs) and test(/^(caches::extent_cache|state::buffer|tests::(changes|random))::/)",
    "models of the stores": "package(quorumfs-content) + package(quorumfs-consensus) & test(/^tests::log_model::/)",
    "parsers": "package(quorumfs-fuzz) + package(quorumfs-node-gateway) & test(/^files::(path|walk)::/)",
}


@dataclass(frozen=True)
class Job:
    """A check or a judge. In its command, {seed} stands for the first seed of a turn, and {part} for a part of the scenarios."""

    name: str
    command: list[str]
    # The number of seeds in each turn of a judge; 0 for a check.
    batch: int = 0

    def command_for(self, seed: int) -> list[str]:
        part = seed % SCENARIO_PARTS + 1
        words = [word.replace("{seed}", str(seed)).replace("{part}", str(part)) for word in self.command]
        return ["env", f"QUORUMFS_TEST_SEED={seed}", f"PROPTEST_RNG_SEED={seed}", *words]


@dataclass
class Record:
    """What a job has had in all runs on these sources."""

    turns: int = 0
    passed_turns: int = 0
    seconds: float = 0
    # The command that has failed.
    failure: str = ""


@dataclass
class Progress:
    """What all runs on these sources have done."""

    first_seed: int
    records: dict[str, Record] = field(default_factory=dict)

    @staticmethod
    def load(path: Path) -> "Progress":
        if not path.exists():
            return Progress(random.randrange(1 << 32))
        saved = json.loads(path.read_text())
        return Progress(saved["first_seed"], {name: Record(**record) for name, record in saved["records"].items()})

    def save(self, path: Path) -> None:
        draft = path.with_suffix(".new")
        draft.write_text(json.dumps(asdict(self), indent=1))
        draft.replace(path)

    def of(self, job: Job) -> Record:
        return self.records.setdefault(job.name, Record())

    def passed_seeds(self, job: Job) -> int:
        return self.of(job).passed_turns * job.batch

    def is_due(self, job: Job) -> bool:
        record = self.of(job)
        return not record.failure and (job.batch > 0 or record.passed_turns == 0)

    def next_in(self, lane: list[Job]) -> Job | None:
        """Checks and judges share the time equally. Stopped turns count, so that a long job does not block the others."""
        checks = [job for job in lane if job.batch == 0]
        judges = [job for job in lane if job.batch > 0]
        for kind in sorted([judges, checks], key=lambda jobs: sum(self.of(job).seconds for job in jobs)):
            if due := [job for job in kind if self.is_due(job)]:
                return min(due, key=lambda job: self.of(job).turns)
        return None


class Turn:
    """A running job."""

    def __init__(self, job: Job, progress: Progress, directory: Path) -> None:
        self.job = job
        self.record = progress.of(job)
        seed = progress.first_seed + progress.passed_seeds(job)
        self.title = f"{job.name}, seeds {seed} to {seed + job.batch - 1}" if job.batch > 1 else f"{job.name}, seed {seed}"
        self.command = job.command_for(seed)
        self.log = directory / (re.sub(r"\W+", "-", job.name) + ".log")
        self.began = time.monotonic()
        with self.log.open("wb") as log:
            self.process = subprocess.Popen(self.command, stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True)

    def output(self) -> str:
        return self.log.read_text(errors="replace")

    def send(self, number: signal.Signals) -> None:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, number)

    def account(self, status: int | None) -> None:
        """Records the exit status, which is None for a job that is about to be stopped."""
        seconds = time.monotonic() - self.began
        self.record.turns += 1
        self.record.seconds += seconds
        output = self.output()
        if status == 0:
            self.record.passed_turns += 1
            verdict = "passed"
            for line in re.findall(r"^NOT TESTED.*", output, re.MULTILINE):
                print(line)
        elif status is None and not FAILURE.search(output):
            verdict = "stopped"
        else:
            self.record.failure = shlex.join(self.command)
            verdict = "FAILED"
            print(output)
        print(f"{verdict:7} {seconds:5.0f} s  {self.title}", flush=True)


def real_time_jobs(options: argparse.Namespace) -> list[Job]:
    def tests(selected: str, *arguments: str) -> list[str]:
        cargo = ["cargo", "tests", "--cargo-quiet", "--cargo-profile", "sim", "--color", "never"]
        return [*cargo, "-E", f"({selected}) and not ({options.left_out})", *arguments]

    def judge(name: str, selected: str, variable: str, batch: int) -> Job:
        return Job(name, [f"{variable}={batch}", *tests(selected, "--no-capture")], batch)

    def packages(*arguments: str) -> list[str]:
        earlier = ["--earlier", str(options.earlier)] if options.earlier.exists() else []
        return ["python3", "-B", "tests/systemd/run.py", str(options.programs), "--logs", str(options.logs), *earlier, *arguments]

    nomad = shutil.which("nomad")
    if not nomad:
        print("NOT TESTED: Nomad. Put its program into the PATH")
    docker = ["--engine", "docker", *(["--nomad", nomad] if nomad else [])]
    others = tests(f"not ({RESTORES} or {THEFTS} or {VOLUMES} or {FOLDERS} or {DOCTOR})", "--test-threads", "6", "--run-ignored", "all")
    return [
        judge("restores", RESTORES, "QUORUMFS_TEST_RESTORES", 10),
        judge("thefts", THEFTS, "QUORUMFS_TEST_THEFTS", 6),
        judge("volumes", VOLUMES, "QUORUMFS_TEST_VOLUMES", 7),
        judge("folders", FOLDERS, "QUORUMFS_TEST_FOLDERS", 200),
        *(Job(name, tests(selected, "--test-threads", "6"), 1) for name, selected in RANDOM_TESTS.items()),
        Job("power cuts under systemd", packages("--seed", "{seed}", "--cuts", "4", "--delay", "30"), 1),
        *(Job(f"tests {part}/{TEST_PARTS}", [*others, f"--partition=hash:{part}/{TEST_PARTS}"]) for part in range(1, TEST_PARTS + 1)),
        *(Job(f"{name} under systemd", packages("--scenario", name)) for name in ["replacement", "drill", "sync", "share"]),
        Job("Podman under systemd", packages("--scenario", "containers", "--moves", "10")),
        Job("Docker under systemd", packages("--scenario", "containers", "--moves", "10", *docker)),
        Job("every fault for doctor", ["QUORUMFS_TEST_FAULTS=1000", *tests(DOCTOR, "--no-capture")]),
    ]


def simulated_jobs(options: argparse.Namespace) -> list[Job]:
    def simulation(batch: int, *mode: str) -> Job:
        command = [*nice, str(options.programs / "quorumfs-sim"), *mode, "--seed", "{seed}", "--count", str(batch)]
        return Job(" ".join(["simulation", *mode]), command, batch)

    nice = ["nice", "-n", "19"]
    quiet = ["--cargo-quiet", "--color", "never"]
    scenarios = [*nice, "cargo", "scenarios", *quiet]
    parts = [f"{part}/{SCENARIO_PARTS}" for part in range(1, SCENARIO_PARTS + 1)]
    return [
        simulation(30),
        simulation(30, "--hardware"),
        simulation(10, "--returns"),
        simulation(6, "--full"),
        Job("journal", ["QUORUMFS_TEST_JOURNAL=30", *scenarios, "-E", JOURNAL, "--no-capture"], 30),
        Job(f"1/{SCENARIO_PARTS} of the scenarios", [*scenarios, f"--partition=hash:{{part}}/{SCENARIO_PARTS}"], 1),
        *(Job(f"scenarios {part}", [*scenarios, "--run-ignored", "all", f"--partition=hash:{part}"]) for part in parts),
        Job("lease model", [*nice, "cargo", "nextest", "run", *quiet, "--workspace", "--test", "model", "--run-ignored", "all"]),
    ]


def name_of_sources() -> str:
    """Returns the commit, with a digest of any uncommitted changes. Without Git, no run continues another."""
    try:
        commit = subprocess.check_output(["git", "rev-parse", "--short=12", "HEAD"], text=True).strip()
        changes = subprocess.check_output(["git", "diff", "--binary", "HEAD"])
    except (OSError, subprocess.CalledProcessError):
        return time.strftime("%Y%m%d-%H%M%S")
    return f"{commit}-{hashlib.sha256(changes).hexdigest()[:8]}" if changes else commit


def soak(lanes: list[list[Job]], progress: Progress, path: Path, seconds: float) -> None:
    """Runs jobs until the time is up or a signal arrives, and saves the progress in `path`."""
    interrupted = threading.Event()
    for number in [signal.SIGHUP, signal.SIGINT, signal.SIGTERM]:
        signal.signal(number, lambda *_: interrupted.set())
    end = time.monotonic() + seconds - CLEANUP_S
    running: dict[int, Turn] = {}
    try:
        while time.monotonic() < end and not interrupted.is_set():
            for index, lane in enumerate(lanes):
                if index in running and (status := running[index].process.poll()) is not None:
                    running.pop(index).account(status)
                    progress.save(path)
                if index not in running and (job := progress.next_in(lane)):
                    running[index] = Turn(job, progress, path.parent)
            if not running:
                break
            time.sleep(POLL_S)
        # The signal makes jobs report failures, so they are judged first.
        for turn in running.values():
            turn.account(turn.process.poll())
        progress.save(path)
    finally:
        stop(list(running.values()))


def stop(turns: list[Turn]) -> None:
    end = time.monotonic() + CLEANUP_S - 1
    for turn in turns:
        turn.send(signal.SIGTERM)
    for turn in turns:
        try:
            turn.process.wait(max(0, end - time.monotonic()))
        except subprocess.TimeoutExpired:
            turn.send(signal.SIGKILL)


def report(jobs: list[Job], progress: Progress) -> bool:
    """Prints what all runs on these sources have done. Returns whether nothing has failed."""
    print(f"\n{'seeds':>6} {'clock':>6}  passed in all runs on these sources, from seed {progress.first_seed}")
    for job in jobs:
        if job.batch > 0:
            print(f"{progress.passed_seeds(job):6} {progress.of(job).seconds:6.0f}  {job.name}")
    checks = [job for job in jobs if job.batch == 0]
    print(f"{sum(progress.of(job).passed_turns for job in checks)} of the {len(checks)} checks that run once have passed")
    undecided = [job for job in jobs if progress.is_due(job) and progress.of(job).passed_turns == 0]
    if unreached := [job.name for job in undecided if progress.of(job).turns == 0]:
        print("NOT REACHED:", ", ".join(unreached))
    if stopped := [job.name for job in undecided if progress.of(job).turns > 0]:
        print("NOT FINISHED in the time that was left:", ", ".join(stopped))
    failed = [job for job in jobs if progress.of(job).failure]
    for job in failed:
        print(f"FAILED: {job.name}; this repeats it: {progress.of(job).failure}")
    return not failed


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("minutes", type=float)
    parser.add_argument("--programs", type=Path, required=True, help="the directory of the built programs")
    parser.add_argument("--earlier", type=Path, required=True, help="the directory of the previous release, which may be absent")
    parser.add_argument("--logs", type=Path, required=True, help="where tests/systemd keeps the journals of a failure")
    parser.add_argument("--progress", type=Path, required=True, help="the directory for the progress and the output of the jobs")
    parser.add_argument("--left-out", default="none()", help="a filter for the tests that cannot run here")
    options = parser.parse_args()
    path = options.progress / name_of_sources() / "progress.json"
    path.parent.mkdir(parents=True, exist_ok=True)
    progress = Progress.load(path)
    lanes = [real_time_jobs(options), simulated_jobs(options)]
    soak(lanes, progress, path, 60 * options.minutes)
    has_passed = report([job for lane in lanes for job in lane], progress)
    print(f"Another run continues from here. To start over with other seeds, remove {path.parent}")
    return 0 if has_passed else 1


if __name__ == "__main__":
    sys.exit(main())
