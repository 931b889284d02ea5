"""The life of three nodes and a client: installation, upgrade, restarts, purge and power cuts. Each step builds on the one before.

Invariant: after a fault, no step repairs anything. It only waits and reads.
"""

import json
import random
import time
from collections.abc import Callable
from pathlib import Path

from machines import SUBNET, Machine, Network

SHARED = "/mnt/shared"
SETTINGS = "/etc/quorumfs/node.toml"
# The line that `quorumfs join` of 458bb50 writes.
OLD_FSTAB = "quorumfs /mnt/old quorumfs token-file=/etc/quorumfs/mounts/mnt-old.token,_netdev,nofail,x-systemd.after=quorumfs-node.service,mount-timeout=80 0 0"
NODE_PROCESS = "$(systemctl show --value --property MainPID quorumfs-node)"
# Writes a file, and records its checksum outside the cluster once it is synced.
WRITE = f"""
file={SHARED}/$(cat /proc/sys/kernel/random/uuid)
sum=$(head -c $((RANDOM * 8)) /dev/urandom | tee $file | sha256sum)
sync $file {SHARED}
echo "${{sum%-}}$file" >>/synced
"""
WITH_TOKEN = "quorumfs get first --node b:8081 --tls-ca /etc/quorumfs/node-tls/ca.pem --token-file /token"
WITH_CERTIFICATE = "quorumfs token list --node b:8081 --tls-ca /etc/quorumfs/node-tls/ca.pem --tls-cert /anna.pem --tls-key /anna-key.pem"
# Saves its state only a while after the sessions have been told to end.
SERVICE = """[Unit]
RequiresMountsFor={0}
[Service]
RemainAfterExit=yes
ExecStart=true
ExecStop=sh -c 'sleep 1; echo saved >{0}/state-%N'
"""
# Like a database, it starts at boot, writes as soon as it can, and is restarted after an error.
DATABASE = f"""[Unit]
RequiresMountsFor={SHARED}
StartLimitIntervalSec=0
[Service]
ExecStart=sh -ec 'echo started >>{SHARED}/ledger; sync {SHARED}/ledger; exec sleep infinity'
Restart=always
RestartSec=0.5
[Install]
WantedBy=multi-user.target
"""
VOLUME = """curl -sS --fail-with-body --unix-socket /run/docker/plugins/quorumfs.sock -d '{"Name": "data"}' http://plugin/VolumeDriver"""


class Lifecycle:
    def __init__(self, machines: list[Machine], seed: int, delay_s_max: float) -> None:
        self.machines = machines
        self.a, self.b, self.c, self.desk = machines
        self.nodes = machines[:3]
        self.network = Network(machines)
        self.random = random.Random(seed)
        self.delay_s_max = delay_s_max
        self.unused_invitations: dict[str, str] = {}

    def invite_mount(self, name: str) -> str:
        return self.a.run(f"quorumfs invite {name} --mount 2>/dev/null")

    def wait_for_nodes(self) -> None:
        for node in self.nodes:
            node.wait_for("""quorumfs --json members | grep '"failures_tolerated":1'; quorumfs ls""")

    def check_data(self) -> None:
        self.desk.wait_for(f"cat {SHARED}/first")
        self.desk.run(f"{WRITE} sha256sum --check --strict --quiet /synced")
        self.a.wait_for("cat /home/first")
        self.wait_for_nodes()

    def set_up(self, release: str) -> None:
        self.network.start_name_server()
        for machine in self.machines:
            machine.boot()
            machine.connect()
            machine.install(release)
        self.c.run("install -d -o quorumfs /disk; mount --bind /disk /var/lib/quorumfs")
        self.c.run("echo '/disk /var/lib/quorumfs none bind,nofail 0 0' >>/etc/fstab")
        self.b.run(f"echo 'leader-priority = 40' >>{SETTINGS}")
        invitations = json.loads(self.a.run("quorumfs --json init a b c").splitlines()[-1])["invitations"]
        for node in (self.b, self.c):
            node.run("quorumfs join", invitations[node.name])
        self.wait_for_nodes()
        self.b.run(f"systemctl enable --now quorumfs-volumes; {VOLUME}.Create")
        token = self.a.run("quorumfs token create old --mount 2>/dev/null")
        self.desk.run("umask 077; mkdir -p /etc/quorumfs/mounts; cat >/etc/quorumfs/mounts/mnt-old.token", token)
        self.desk.run(f"echo '{OLD_FSTAB}' >>/etc/fstab; systemctl daemon-reload; systemctl start /mnt/old")
        self.desk.run("echo first >/mnt/old/first; sync /mnt/old/first")
        self.unused_invitations = {"mount": self.invite_mount("desk"), "node": self.a.run("quorumfs invite desk 2>/dev/null")}
        self.a.run("quorumfs token create script --directory / >/token; quorumfs tls admin anna --dir /etc/quorumfs/ca; cp /etc/quorumfs/ca/anna* /")

    def upgrade(self, source: Path) -> None:
        for node in self.nodes:
            settings = node.run(f"cat {SETTINGS}")
            node.install("new")
            assert node.run(f"cat {SETTINGS}") == settings, "the upgrade has changed the settings"
            node.run(f"test /proc/{NODE_PROCESS}/exe -ef /usr/bin/quorumfs-node; systemctl is-enabled quorumfs-node")
            self.wait_for_nodes()
        for unit in (source / "node/package/scripts/quorumfs-node.service", source / "node/package/cli/quorumfs-volumes.service"):
            assert unit.read_text().strip() in self.b.run(f"systemctl cat {unit.name}"), f"{unit.name} is old"
            self.b.run(f"systemctl is-active {unit.name}; systemctl show {unit.name} | grep -x StartLimitIntervalUSec=0")
        self.desk.install("new")
        self.desk.run("echo upgraded >>/mnt/old/first; sync /mnt/old/first")

    def join_clients(self) -> None:
        self.desk.run(f"quorumfs join {SHARED}", self.unused_invitations["mount"])
        self.a.run("quorumfs join /home", self.invite_mount("a"))
        self.check_data()

    def use_earlier_credentials(self) -> None:
        # Hashing needs a system call that the sandbox must permit.
        self.a.run("quorumfs user add anna; curl -s --cacert /etc/quorumfs/node-tls/ca.pem -u anna:wrong https://a:8081/dav/ | grep password_refused")
        self.a.run(f"{WITH_TOKEN}; {WITH_CERTIFICATE}")
        self.desk.run("quorumfs join --s3-port 443", self.unused_invitations["node"])
        self.desk.run("curl -s --cacert /etc/quorumfs/node-tls/ca.pem https://desk | grep '<Error>'")
        self.desk.run("quorumfs get first; quorumfs leave --cluster; ! systemctl is-enabled quorumfs-node")
        self.check_data()

    def adopt(self) -> None:
        """The cluster takes over the CA of a release that kept it on one machine."""
        assert not self.b.attempt("quorumfs invite desk")[0], "the CA's key was copied unasked"
        self.a.wait_for("quorumfs tls adopt")

    def rotate(self) -> None:
        """The cluster replaces the CA of an earlier release. The later steps boot with the new one."""
        # Only the new program saves a new CA.
        self.desk.run("systemctl restart /mnt/old; cat /mnt/old/first")
        self.b.run("quorumfs tls rotate --yes")
        self.a.run(f"{WITH_TOKEN}; ! {WITH_CERTIFICATE}")
        self.check_data()

    def start_beside_own_mounts(self) -> None:
        """The node starts while its machine's mounts do not respond. Elsewhere, its sandbox is complete."""
        self.b.run(f"touch /home/private; root=/proc/{NODE_PROCESS}/root; test ! -e $root/home/private; test ! -w $root/var/lib")
        places = "/srv /mnt /media /opt /var/www"
        self.a.run(f"mkdir -p /home/inner {places}; for place in {places}; do mount --bind /home $place; done")
        self.a.run("mount -t tmpfs tmpfs /home/inner")
        # After this change, the kernel must query the mount for the attributes of its root.
        self.a.run("rmdir $(mktemp -d -p /home); sync /home/first; kill -STOP $(cat /sys/fs/cgroup/system.slice/home.mount/cgroup.procs)")
        self.a.run("systemctl restart quorumfs-node")
        self.a.run(f"kill -CONT $(cat /sys/fs/cgroup/system.slice/home.mount/cgroup.procs); umount -i /home/inner {places}")
        self.check_data()

    def kill_mount(self) -> None:
        # Of the processes that have the FUSE device, the newest serves the mount.
        server = self.desk.run("""for process in $(sort -rn /sys/fs/cgroup/system.slice/mnt-shared.mount/cgroup.procs); do
            if [ "$(find /proc/$process/fd -lname /dev/fuse 2>/dev/null)" ]; then echo $process; break; fi
        done""")
        self.desk.run(f"kill -9 {server}")
        self.desk.wait_for(f"test ! -e /proc/{server}/fd/0")
        self.check_data()

    def purge(self) -> None:
        self.a.run("cp /var/lib/quorumfs/identity.toml /identity; dpkg --purge quorumfs quorumfs-node")
        self.a.run(f"test ! -e {SETTINGS}; test ! -e /sys/fs/cgroup/system.slice/quorumfs-node.service")
        self.a.install("new")
        self.a.run("quorumfs init a b c; cmp /identity /var/lib/quorumfs/identity.toml")
        self.check_data()

    def purge_client(self) -> None:
        """The commands that a purge prints remove what it has left of one mount that is in use, and one that is not."""
        self.c.run("cp /etc/fstab /fstab")
        invitation = self.invite_mount("c")
        self.c.run("quorumfs join /mnt/busy", invitation)
        self.c.run("quorumfs join '/mnt/not busy'; umount '/mnt/not busy'", invitation)
        self.c.run("dpkg --purge quorumfs-mount 2>&1 | tee /said; test -s /etc/quorumfs/mounts/mnt-busy.token")
        self.c.run("grep '^    ' /said | sh -e; cmp /fstab /etc/fstab; rmdir /mnt/busy '/mnt/not busy' /etc/quorumfs/mounts")

    def mount_by_hand(self) -> None:
        """Mounts in a login session, with and without a line in fstab, and starts a service on each mount."""
        # After a burst of mounts, systemd notices late that our first mount has come, and then that the local filesystem has gone.
        burst = "for n in 1 2 3 4 5 6; do mount -t tmpfs none /mnt/burst; umount /mnt/burst; done"
        self.desk.run("mkdir /mnt/burst /mnt/by-hand; mount -t tmpfs none /mnt/by-hand")
        self.desk.wait_for("systemctl is-active /mnt/by-hand")
        self.desk.run(f"""umount {SHARED}; systemd-run --scope --unit session-1 sh -ec '
            {burst}; mount {SHARED}; systemctl is-active {SHARED}
            {burst}; umount /mnt/by-hand; quorumfs-mount --token-file /etc/quorumfs/mounts/mnt-shared.token /mnt/by-hand
            systemctl is-active /mnt/by-hand'""")
        for name, directory in (("listed", SHARED), ("unlisted", "/mnt/by-hand")):
            self.desk.run(f"cat >/run/systemd/system/{name}.service; systemctl start {name}", SERVICE.format(directory))

    def shut_down_and_boot(self) -> None:
        """A shutdown commits what was not synced, also through mounts made by hand. Afterwards, everything boots before what it needs."""
        self.mount_by_hand()
        self.c.run("sed -i s,^/disk,/late/disk, /etc/fstab; touch /late")
        self.desk.run(f"head -c 4M /dev/urandom >/unsynced; sha256sum /unsynced | sed s,/,{SHARED}/, >>/synced; cp /unsynced {SHARED}")
        # The mount on a has lost its cluster when its turn comes.
        for machine in reversed(self.machines):
            machine.shut_down()
            assert "timed out. " not in machine.journal(), f"systemd had to kill a unit on {machine.name}"
            assert "ordering cycle" not in machine.journal(), f"systemd could not order the units on {machine.name}"
        self.network.stop_name_server()
        for machine in reversed(self.machines):
            machine.boot()
        self.b.wait_for("systemctl is-active quorumfs-volumes")
        self.b.run(f"{VOLUME}.Get")
        for machine in self.machines:
            machine.connect()
        self.network.start_name_server()
        self.c.wait_for("journalctl | grep 'waiting for the disk'")
        self.c.run('test -z "$(ls /var/lib/quorumfs)"; ln -sf / /late.new; mv -T /late.new /late')
        self.check_data()
        self.desk.wait_for("cat /mnt/old/first")
        self.desk.run(f"for name in listed unlisted; do grep saved {SHARED}/state-$name; done")

    def boot_fenced(self) -> None:
        """A machine is fenced while it is off. Its database writes nothing after the boot, until the fence is lifted."""
        starts = "quorumfs get ledger - | wc -l"
        self.desk.run("cat >/etc/systemd/system/database.service; systemctl enable --now database", DATABASE)
        self.a.wait_for(f"test $({starts}) = 1")
        self.desk.shut_down()
        self.a.run("quorumfs machines fence desk --yes")
        self.desk.boot()
        self.desk.connect()
        # A mount that starts before the network fails its calls, and a later one fails to start.
        self.desk.wait_for(f"systemctl is-failed {SHARED} || test $(systemctl show --value --property NRestarts database) -gt 0")
        self.desk.run(f"systemctl stop {SHARED}; ! systemctl start database")
        self.desk.run("! cat /mnt/old/first")
        assert self.a.run(starts) == "1", "the fenced machine has written"
        self.a.run("quorumfs machines unfence desk")
        self.desk.run("systemctl restart /mnt/old; systemctl start database; cat /mnt/old/first")
        self.a.wait_for(f"test $({starts}) = 2")
        self.desk.run("systemctl disable --now database")
        self.check_data()

    def cut_power(self, number: int) -> None:
        """Kills everything during writes. Of three cuts, the first exchanges the addresses, and the second assigns new ones."""
        written = int(self.desk.run("wc -l </synced"))
        self.desk.run(f"while :; do {WRITE} sleep 0.05; done >/dev/null 2>&1 &")
        self.desk.wait_for(f"test $(wc -l </synced) -gt {written + self.random.randint(1, 8)}")
        self.network.cut_power()
        addresses = [machine.address for machine in self.machines]
        if number % 3 == 1:
            shift = self.random.randrange(1, len(addresses))
            addresses = addresses[shift:] + addresses[:shift]
        elif number % 3 == 2:
            unused = [address for host in range(1, 250) if (address := f"{SUBNET}.{host}") not in addresses]
            for index, address in enumerate(self.random.sample(unused, self.random.randint(1, len(addresses)))):
                addresses[(number + index) % len(addresses)] = address
        pending: list[list[tuple[str, Callable[[], None]]]] = [[("name server", self.network.start_name_server)]]
        for machine, address in zip(self.machines, addresses, strict=True):
            machine.address = address
            pending.append([(machine.name, machine.boot), (f"{machine.name}={address}", machine.connect)])
        while pending := [events for events in pending if events]:
            name, event = self.random.choice(pending).pop(0)
            # Most delays are short, and a few are long.
            time.sleep(self.delay_s_max * self.random.random() ** 4)
            print(name, end=", ", flush=True)
            event()
        began = time.monotonic()
        self.check_data()
        print(f"all back after {time.monotonic() - began:.0f} s", end=", ")
