"""A fresh cluster of three nodes with its mounts, and the resource usage of its processes. It knows nothing about the
benchmark that runs on it."""
import json, os, re, shutil, socket, subprocess, tempfile, time, urllib.request
from pathlib import Path

NODES = 3
START_S_MAX = 60
TICKS_PER_S = os.sysconf("SC_CLK_TCK")
# The kinds of operations that change nothing; all others are commands.
QUERIES = ["lookup", "getattr", "list", "readlink", "getxattr", "listxattr", "extents", "statfs", "getlocks"]


def free_ports(count):
    """Ports that no program listens on; all are held until the last is found, so they differ."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    ports = [s.getsockname()[1] for s in sockets]
    for s in sockets:
        s.close()
    return ports


def wait_until(what, condition, processes, limit_s=START_S_MAX):
    end = time.monotonic() + limit_s
    while not condition():
        for process in processes:
            if process.poll() is not None:
                raise RuntimeError("%s has ended with code %s" % (process.args[0], process.returncode))
        if time.monotonic() > end:
            raise TimeoutError("%s: not within %d s" % (what, limit_s))
        time.sleep(0.05)


class Cluster:
    """Use it in a `with` statement: the end of the block stops all processes and removes all data."""

    def __init__(self, programs):
        self.programs = Path(programs)
        self.processes, self.mounts = [], []

    def __enter__(self):
        self.folder = Path(tempfile.mkdtemp(prefix="quorumfs-bench."))
        try:
            self.start()
        except BaseException:
            self.__exit__()
            raise
        return self

    def start(self):
        ports = free_ports(2 * NODES)
        grpc, self.http = ports[:NODES], ports[NODES:]
        self.members = ",".join("127.0.0.1:%d" % port for port in grpc)
        for slot in range(1, NODES + 1):
            self.start_node(slot)
        wait_until("a leader", lambda: any(self.is_writable(port) for port in self.http), self.processes)

    def start_node(self, slot):
        """Starts the node in `slot`, for the first time or again."""
        node = self.run("node-%d" % slot, "quorumfs-node", "--slot", slot, "--members", self.members, "--http",
                        "127.0.0.1:%d" % self.http[slot - 1], "--data", self.folder / ("node-%d" % slot), "--open")
        self.processes.insert(slot - 1, node)

    def stop_node(self, slot):
        node = self.processes.pop(slot - 1)
        node.terminate()
        node.wait(20)

    def run(self, name, program, *arguments):
        with open(self.folder / (name + ".log"), "a") as log:
            command = [self.programs / program, *map(str, arguments)]
            return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)

    def get(self, port, path):
        with urllib.request.urlopen("http://127.0.0.1:%d%s" % (port, path), timeout=5) as answer:
            return answer.read().decode()

    def is_writable(self, port):
        try:
            return json.loads(self.get(port, "/status")).get("writable") is True
        except OSError:
            return False

    def mount(self, name, options=""):
        """Mounts the filesystem and returns the folder."""
        at = self.folder / name
        at.mkdir()
        self.mounts.append(at)
        options = ["-o", options] if options else []
        self.processes.append(self.run(name, "quorumfs-mount", self.members, at, "--foreground", *options))
        wait_until("the mount", lambda: " %s fuse.quorumfs " % at in Path("/proc/mounts").read_text(), self.processes)
        return at

    def confine(self):
        """Creates a directory with a mount token, and returns the mount option that uses the token."""
        def post(path, body):
            url = "http://127.0.0.1:%d%s" % (self.http[0], path)
            request = urllib.request.Request(url, json.dumps(body).encode(), {"Content-Type": "application/json"})
            with urllib.request.urlopen(request, timeout=30) as answer:
                return answer.read()
        is_raised = lambda: any("the feature level was raised" in log.read_text() for log in self.folder.glob("node-*.log"))
        wait_until("the feature level", is_raised, self.processes)
        post("/upload/scope/placeholder", "")
        created = post("/tokens", {"name": "bench", "mount": True, "scope": "write", "directory": "scope"})
        file = self.folder / "token"
        file.touch(0o600)
        file.write_text(json.loads(created)["token"])
        return "token-file=%s" % file

    def unmount_last(self):
        subprocess.run(["umount", self.mounts.pop()], check=True, timeout=60)
        self.processes.pop().wait(20)

    def __exit__(self, *_):
        for at in self.mounts:
            subprocess.run(["umount", at], capture_output=True, timeout=60)
        for process in self.processes:
            process.terminate()
        for process in self.processes:
            try:
                process.wait(20)
            except subprocess.TimeoutExpired:
                process.kill()
                process.wait()
        shutil.rmtree(self.folder, ignore_errors=True)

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
        for port in self.http:
            metrics = json.loads(self.get(port, "/metrics"))
            used["commands"] += metrics["raft"]["commits"]
            used["queries"] += sum(operation["count"] for operation in metrics["operations"]
                                   if operation["origin"] == "mount" and operation["kind"] in QUERIES)
            if metrics["is_leader"]:
                used["flushes"] += metrics["raft"]["flushes"]
        for at in self.mounts:
            verbs = json.loads(os.getxattr(at, "user.quorumfs.statistics"))["verbs"]
            used["requests"] += sum(verb["count"] for verb in verbs)
        return used

