"""Plain `sync` and shutdown on two clients: one has a container's volume, and the other a joined mount. Each step builds on the one before."""

import os
import signal
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from containers import BOX, MOUNT, Containers
from lifecycle import SHARED, VOLUME
from machines import Machine

# `sync` must wait for the link to return. If it does not, the link stays down, so nothing is committed late.
MOVE_AND_SYNC = """sync
{runner} sh -ec 'mkdir /scans; for n in $(seq 20); do echo $n >/scans/$n; done; mv /scans {directory}; echo; sleep 0.2; sync; echo' | {{
  read; ip link set eth0 down
  read -t 1 || {{ ip link set eth0 up; read || true; }}
  ip link set eth0 down
}}"""
# The link is cut in the middle of a move. `mv` then waits for the cluster, until the shutdown ends it.
MOVE_AND_CUT = """mkdir -p /var/{name}; cd /var/{name}; for n in $(seq 2000); do echo {name} $n >$n; done; sync; cd /
systemd-run --quiet -p RequiresMountsFor={directory} sh -c 'mkdir {directory}/{name}; for n in $(seq 2000); do mv /var/{name}/$n {directory}/{name}; done'
while [ -e /var/{name}/50 ]; do :; done; ip link set eth0 down"""
SHUTDOWN_S_MAX = 30
# Each client has one mount.
PROCESSES = "guard=$(pgrep -x quorumfs-guard); server=$(ps -o ppid= -p $guard); listener=$(pgrep -x quorumfs-sync)"
LOOP_DEVICE = f"""{PROCESSES}; number=$(stat -L --cached=always -c '%F %Hr:%Lr' /proc/$listener/task/*/fd/* | awk '/^block/ {{ print $NF }}')
cd /sys/dev/block/$number; grep -q quorumfs-sync loop/backing_file; grep -H . $PWD/diskseq"""
FAULTS = {
    "stopped mount": "kill -STOP $server",
    "stopped guard and listener": "kill -STOP $guard $listener",
    "killed mount": "kill -9 $server",
}
# The unmount of a stopped mount lasts until systemd's timeout of 90 s. In a container, systemd omits its own `sync` at shutdown.
PREPARE_SHUTDOWN = """cd /run/systemd/system; mkdir -p mount.d scope.d
printf '[Mount]\\nTimeoutSec=2\\n' >mount.d/short.conf; printf '[Scope]\\nTimeoutStopSec=2\\n' >scope.d/short.conf
printf '[Unit]\\nRequiresMountsFor={0}\\n[Service]\\nRemainAfterExit=yes\\nExecStart=true\\nExecStop=sync\\nTimeoutSec=infinity\\n' >sync.service
systemctl daemon-reload; systemctl start sync"""


def require_support() -> None:
    """Raises OSError if a mount cannot listen for sync(2) on this host."""
    os.close(os.open("/dev/loop-control", os.O_RDONLY))


class Syncs(Containers):
    def __init__(self, machines: list[Machine], source: Path) -> None:
        super().__init__(machines, "podman", source)
        self.directories = {self.one: MOUNT, self.other: SHARED}

    def join(self, mount_options: str) -> None:
        self.set_up()
        self.other.run(f"quorumfs join {SHARED}", self.node.run("quorumfs invite desk --mount 2>/dev/null"))
        self.other.run(f"df -l --output=target >/local; ! grep {SHARED} /local")
        if mount_options:
            self.other.run(f"sed -i s/_netdev/{mount_options},_netdev/ /etc/fstab; systemctl daemon-reload; systemctl restart {SHARED}")
            self.one.run(f"echo QUORUMFS_VOLUME_MOUNT_OPTIONS={mount_options} >>/etc/quorumfs/volumes.env")
            self.one.run("systemctl restart quorumfs-volumes")
        self.one.run(f"podman run -d --name app {BOX} sleep 9999")

    def start(self, client: Machine) -> None:
        """Boots a client, and waits until its mount works."""
        client.boot()
        client.connect()
        if client is self.one:
            client.wait_for(VOLUME.replace('"data"', '"data", "ID": "test"') + f".Mount; grep {MOUNT} /proc/mounts")
        client.wait_for(f"ls {self.directories[client]}/scans")

    def sync_and_cut_power(self) -> None:
        for client, runner, directory in ((self.one, "podman exec app", "/data"), (self.other, "", SHARED)):
            client.run(MOVE_AND_SYNC.format(runner=runner, directory=directory))
            client.send(signal.SIGKILL)
            client.wait_until_off()
        # From here on, the steps only wait for this time to pass.
        self.node.run("quorumfs settings eviction_s=3")
        count = "for n in $(seq 20); do quorumfs get {}/$n || true; done | grep -cxE '[0-9]+' || true"
        kept = {path: self.node.run(count.format(path)).splitlines()[-1] for path in ("volumes/data/scans", "scans")}
        assert set(kept.values()) == {"20"}, f"of 20 files each, the cluster has {kept}"
        for client in self.directories:
            self.start(client)

    def move_offline(self, ending: str) -> None:
        """Each client loses its link during `mv`, and is switched off. Another machine changes a file meanwhile."""
        name = ending.replace(" ", "-")
        inside = {self.one: f"volumes/data/{name}", self.other: name}

        def switch_off(client: Machine) -> None:
            client.run(MOVE_AND_CUT.format(name=name, directory=self.directories[client]))
            if ending == "shutdown":
                began = time.monotonic()
                client.shut_down()
                took = time.monotonic() - began
                assert took < SHUTDOWN_S_MAX, f"the shutdown of {client.name} took {took:.0f} s"
            else:
                # Nothing is promised for a move after the `sync`.
                client.run("systemctl kill --signal=STOP 'run-*.service'; sync")
                client.send(signal.SIGKILL)
                client.wait_until_off()
            assert list(client.root.glob("var/lib/quorumfs-queues/*/queue")), f"{client.name} had nothing to save"

        with ThreadPoolExecutor() as pool:
            list(pool.map(switch_off, self.directories))
        for client in self.directories:
            left = {int(path.name) for path in (client.root / "var" / name).iterdir()}
            last = min(left) - 1
            self.node.run(f"echo theirs >/tmp/{last}; quorumfs put /tmp/{last} {inside[client]}/{last}")
            client.boot()
            client.wait_for("{ quorumfs status || true; } 2>&1 | grep 'uncommitted changes of'")
            client.shut_down()
            self.start(client)
            directory = self.directories[client]
            found = client.run(f"cd {directory}; grep -rhx '{name} [0-9]*' /var/{name} {name} quorumfs-recovered; cat {name}/{last}")
            *lines, changed = found.splitlines()
            lost = set(range(1, 2001)) - {int(line.split()[1]) for line in lines}
            assert not lost, f"{client.name} has lost {sorted(lost)}"
            assert changed == "theirs", "the replay has overwritten the other machine's work"
            client.run("! ls /var/lib/quorumfs-queues/*")

    def leave_nothing(self) -> None:
        for ending in (f"umount {SHARED}", "kill -9 $guard $listener $server", "kill -9 $server"):
            file, sequence = self.other.run(LOOP_DEVICE).rsplit(":", 1)
            self.other.run(f"{PROCESSES}; {ending}")
            # Another mount may take the device at once, but each use has its own sequence number.
            self.other.wait_for(f"! grep -x {sequence} {file}")
            # A dead or restarted mount is still listed.
            self.other.wait_for(f"umount {SHARED} || true; ! pgrep 'quorumfs-(guard|mount|sync)|mount.quorumfs' && ! grep {SHARED} /proc/mounts")
            self.other.wait_for(f"systemctl restart {SHARED}; ls {SHARED}/scans")

    def finish_despite(self, fault: str) -> None:
        """`sync`, an upgrade and a shutdown finish, although a process of the mount does not respond."""

        def run_on(client: Machine) -> None:
            directory = self.directories[client]
            client.run(PREPARE_SHUTDOWN.format(directory))
            client.run(f"{PROCESSES}; cd {directory}; date >$RANDOM; cd /; {FAULTS[fault]}; sync")
            # A reload of systemd calls stat(2) on each mount point in fstab, which only the mount process can answer.
            if (client, fault) != (self.other, "stopped mount"):
                client.install("new")
            client.shut_down()

        with ThreadPoolExecutor() as pool:
            list(pool.map(run_on, self.directories))
        for client in self.directories:
            self.start(client)
