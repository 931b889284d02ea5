"""A fresh cluster of three nodes with its mounts, and the resource usage of its processes. It knows nothing about the
benchmark that runs on it."""
import contextlib, json, os, re, tempfile
from pathlib import Path

from launcher import Launcher

NODES = 3
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
# The kinds of operations that change nothing; all others are commands.
QUERIES = ["lookup", "getattr", "list", "readlink", "getxattr", "listxattr", "extents", "statfs", "getlocks"]


class Cluster(Launcher):
    """Use it in a `with` statement: the end of the block stops all processes and removes all data."""

    def __init__(self, programs):
        cleanup = contextlib.ExitStack()
        directory = cleanup.enter_context(tempfile.TemporaryDirectory(prefix="quorumfs-bench."))
        super().__init__(Path(programs), Path(directory), cleanup, NODES)

    def __enter__(self):
        try:
            self.start_cluster(NODES)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_):
        self.cleanup.close()

    def confine(self):
        """Creates a directory with a mount token, and returns the mount option that uses the token."""
        self.wait("the feature level", lambda: any("the feature level was raised" in self.log(slot) for slot in self.running))
        self.request(1, "/upload/scope/placeholder", "")
        created = self.request(1, "/tokens", {"name": "bench", "mount": True, "scope": "write", "directory": "scope"})
        file = self.directory / "token"
        file.touch(0o600)
        file.write_text(created["token"])
        return "token-file=%s" % file

    def usage(self):
        """What all processes have used since they started, and what the nodes and mounts have counted."""
        used = dict.fromkeys(["cpu_s", "switches", "disk_bytes", "commands", "queries", "flushes", "requests"], 0)
        for process in self.processes:
            proc = Path("/proc/%d" % process.pid)
            fields = (proc / "stat").read_text().rpartition(")")[2].split()
            used["cpu_s"] += (int(fields[11]) + int(fields[12])) / TICKS_PER_S
            for status in proc.glob("task/*/status"):
                used["switches"] += sum(map(int, re.findall(r"ctxt_switches:\s+(\d+)", status.read_text())))
            used["disk_bytes"] += int(re.search(r"^write_bytes: (\d+)", (proc / "io").read_text(), re.M)[1])
        for slot in self.http:
            metrics = self.request(slot, "/metrics")
            used["commands"] += metrics["raft"]["commits"]
            used["queries"] += sum(operation["count"] for operation in metrics["operations"]
                                   if operation["origin"] == "mount" and operation["kind"] in QUERIES)
            if metrics["is_leader"]:
                used["flushes"] += metrics["raft"]["flushes"]
        for at in self.mounts:
            verbs = json.loads(os.getxattr(at, "user.quorumfs.statistics"))["verbs"]
            used["requests"] += sum(verb["count"] for verb in verbs)
        return used

