"""Machines that boot systemd in namespaces, and their network. The caller must already have private mount and network namespaces.

Invariants: a machine's root is an overlay in memory, so nothing is written to the host. It starts none of the host's services, and
has no block devices and no route to the outside. A command runs only after it has found the marker of a machine.
"""

import contextlib
import os
import signal
import subprocess
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

# Only a hang takes this long, even on a busy host.
HANG_S = 180
SUBNET = "10.71.0"
NAME_SERVER = f"{SUBNET}.254"
ENVIRONMENT = {"PATH": "/usr/sbin:/usr/bin:/sbin:/bin", "QUORUMFS_NTP": "none", "DEBIAN_FRONTEND": "noninteractive"}
MARKER = "/etc/quorumfs-test-machine"

# Turns the copy of the host into a newly installed system.
PREPARE = f"""
rm -rf /etc/systemd /lib/systemd/system/*.wants /usr/local/lib/systemd /usr/sbin/policy-rc.d /var/log/journal
rm -rf /etc/quorumfs /var/lib/quorumfs* /etc/hosts /etc/hostname /etc/resolv.conf /etc/fstab /etc/machine-id
find /lib/systemd/system-generators -mindepth 1 ! -name systemd-fstab-generator -delete
mkdir -p /etc/systemd/system/multi-user.target.wants /var/log/journal /home /srv /mnt /media /packages
ln -s /lib/systemd/system/remote-fs.target /lib/systemd/system/systemd-journal-flush.service /etc/systemd/system/multi-user.target.wants
ln -s /dev/null /etc/systemd/system/systemd-journald-audit.socket
ln -s /dev/null /etc/systemd/system/systemd-remount-fs.service
cat >/etc/systemd/system/link.service <<END
[Unit]
Description=Takes the network down at shutdown
Wants=network.target
Before=network.target
[Service]
RemainAfterExit=yes
ExecStop=ip link set eth0 down
END
ln -s ../link.service /etc/systemd/system/multi-user.target.wants
printf '[Journal]\\nReadKMsg=no\\nAudit=\\nSystemMaxFileSize=2M\\n' >/etc/systemd/journald.conf
printf '[Manager]\\nDefaultEnvironment=QUORUMFS_NTP=none\\n' >/etc/systemd/system.conf
printf 'passwd: files\\ngroup: files\\nhosts: files dns\\n' >/etc/nsswitch.conf
echo '127.0.0.1 localhost' >/etc/hosts
echo 'nameserver {NAME_SERVER}' >/etc/resolv.conf
echo "$1" >/etc/hostname
echo "$1" | md5sum | cut -c 1-32 >/etc/machine-id
touch /etc/fstab {MARKER}
# dpkg would spend most of its time on the lists of the host's packages.
: >/var/lib/dpkg/status
rm -f /var/lib/dpkg/triggers/*
"""

BOOT = """
cd "$1"
mount --bind -o ro "$2" packages
for directory in dev run tmp; do mount -t tmpfs -o mode=755 tmpfs $directory; done
for device in null zero full random urandom fuse; do cp -a /dev/$device dev/; done
mknod dev/tty c 5 0
ln -s pts/ptmx dev/ptmx
mount -t proc proc proc
mount --bind -o ro proc/sys proc/sys
mount -t sysfs -o ro sysfs sys
mount -t cgroup2 cgroup2 sys/fs/cgroup
pivot_root . mnt
cd /
umount --lazy /mnt
mount --make-rshared /
exec setpriv --bounding-set=-sys_boot,-sys_time,-sys_module,-sys_rawio,-audit_control \\
  env container=test /lib/systemd/systemd --unit=multi-user.target
"""


def call(*command: str | Path) -> None:
    subprocess.run(command, check=True, env=ENVIRONMENT)


def wait_for(what: str, is_true: Callable[[], bool]) -> None:
    deadline, pause = time.monotonic() + HANG_S, 0.05
    while not is_true():
        if time.monotonic() > deadline:
            raise TimeoutError(f"timed out waiting until {what}")
        time.sleep(pause)
        pause = min(2 * pause, 0.5)


def remove_group(group: Path) -> None:
    """Removes a control group once its processes have exited."""
    wait_for(f"{group} is empty", lambda: "populated 0" in (group / "cgroup.events").read_text())
    for directory, _, _ in os.walk(group, topdown=False):
        os.rmdir(directory)


class Machine:
    def __init__(self, name: str, number: int, scratch: Path, groups: Path) -> None:
        self.name = name
        self.address = f"{SUBNET}.{number}"
        self.mac = f"02:00:00:00:00:{number:02x}"
        self.group = groups / name
        self.console = scratch / name / "console"
        self.packages = scratch / "packages"
        self.root, upper, work = (scratch / name / part for part in ("root", "upper", "work"))
        for directory in (self.root, upper, work):
            directory.mkdir(parents=True)
        for parent in ("var", "var/lib"):
            (upper / parent).mkdir()
            (upper / parent).chmod(0o755)
        # Whiteouts hide the host's files in these directories. Other tests write to the last two meanwhile.
        for hidden in ("home", "srv", "mnt", "media", "var/lib/quorumfs-mount", "var/lib/quorumfs-queues"):
            call("mknod", upper / hidden, "c", "0", "0")
        call("mount", "-t", "overlay", "-o", f"lowerdir=/,upperdir={upper},workdir={work}", "overlay", self.root)
        call("chroot", self.root, "sh", "-ec", PREPARE, "-", name)
        self.process: subprocess.Popen[bytes] | None = None

    def init(self) -> int | None:
        """Returns the process ID of the machine's systemd."""
        assert self.process and self.process.poll() is None, f"{self.name} is off: {self.console.read_text()}"
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text()
        return int(children) if children else None

    def boot(self) -> None:
        """Starts the machine without an address."""
        self.group.mkdir()
        enter = 'echo $$ >"$0/cgroup.procs"; exec unshare --mount --net --pid --uts --ipc --cgroup --kill-child "$@" 2>>"$CONSOLE"'
        self.process = subprocess.Popen(
            ["sh", "-ec", enter, self.group, "sh", "-ec", BOOT, "-", self.root, self.packages],
            env={**ENVIRONMENT, "CONSOLE": str(self.console)},
            stdin=subprocess.DEVNULL,
            start_new_session=True,
        )
        files = (MARKER, "/run/systemd/private")
        wait_for(f"{self.name} runs systemd", lambda: all(os.path.exists(f"/proc/{self.init()}/root{file}") for file in files))

    def connect(self) -> None:
        """Gives the machine its address, as DHCP would."""
        call(*f"ip link add to-{self.name} up master switch type veth peer name eth0 netns {self.init()}".split())
        self.run(f"ip address add {self.address}/24 dev eth0; ip link set eth0 address {self.mac} up")

    def install(self, release: str) -> None:
        # There is no input, so a question about a configuration file fails, as it stops an unattended upgrade.
        self.run(f"dpkg --force-depends --install /packages/{release}/*.deb")

    def send(self, number: int) -> None:
        init = self.init()
        assert init
        os.kill(init, number)

    def wait_until_off(self) -> None:
        assert self.process
        self.process.wait(HANG_S)
        remove_group(self.group)
        # The kernel may already have removed the link.
        subprocess.run(["ip", "link", "delete", f"to-{self.name}"], check=False, env=ENVIRONMENT, stderr=subprocess.DEVNULL)

    def shut_down(self) -> None:
        """Does what the power button does."""
        self.send(signal.SIGRTMIN + 4)
        self.wait_until_off()

    def attempt(self, script: str, text: str = "") -> tuple[bool, str]:
        """Runs `script` with the input `text`. Returns whether it has succeeded, and its output."""
        guarded = f"test -e {MARKER} || exit 99\n{script}"
        command = ["nsenter", f"--target={self.init()}", "--all", "bash", "-euo", "pipefail", "-c", guarded]
        # A pipe would stay open for as long as a process hangs in a mount.
        with tempfile.TemporaryFile("w+", errors="replace") as output:
            status = None
            with contextlib.suppress(subprocess.TimeoutExpired):
                status = subprocess.run(
                    command, input=text.encode(), stdout=output, stderr=output, env=ENVIRONMENT, timeout=HANG_S, check=False
                ).returncode
            output.seek(0)
            return status == 0, output.read().strip() + (" (timed out)" if status is None else "")

    def run(self, script: str, text: str = "") -> str:
        has_succeeded, output = self.attempt(script, text)
        assert has_succeeded, f"on {self.name}, `{script}` failed: {output}"
        return output

    def wait_for(self, script: str) -> None:
        wait_for(f"`{script}` succeeds on {self.name}", lambda: self.attempt(script)[0])

    def journal(self) -> str:
        command = ["journalctl", "--directory", str(self.root / "var/log/journal"), "--output=short-precise"]
        return subprocess.run(command, capture_output=True, text=True, errors="replace", check=False).stdout


class Network:
    """A switch, and a name server that knows only the machines."""

    def __init__(self, machines: list[Machine]) -> None:
        self.machines = machines
        self.name_server: subprocess.Popen[bytes] | None = None
        call("ip", "link", "add", "switch", "address", "02:00:00:00:01:00", "up", "type", "bridge")

    def start_name_server(self) -> None:
        call("ip", "address", "add", f"{NAME_SERVER}/24", "dev", "switch")
        options = ["--no-daemon", "--conf-file=/dev/null", "--no-resolv", "--no-hosts", "--local=/#/", "--log-facility=-"]
        records = [f"--host-record={machine.name},{machine.address}" for machine in self.machines]
        self.name_server = subprocess.Popen(["dnsmasq", *options, *records], env=ENVIRONMENT, stderr=subprocess.DEVNULL)

    def stop_name_server(self) -> None:
        assert self.name_server
        self.name_server.kill()
        self.name_server.wait()
        call("ip", "address", "flush", "dev", "switch")

    def cut_power(self) -> None:
        for machine in self.machines:
            machine.send(signal.SIGKILL)
        self.stop_name_server()
        for machine in self.machines:
            machine.wait_until_off()
