"""Real containers use volumes on two workers. Each step builds on the one before, and the examples come from the manual."""

import re
import shutil
import signal
from pathlib import Path

from machines import Machine, Network, call, wait_for

NAMES = ("a", "w1", "w2")
TOOLS = {"podman": ("podman", "crun", "busybox"), "docker": ("docker", "dockerd", "docker-compose", "busybox")}
IMAGE = "localhost/box:1"
BOX = f"--pull never --network none --stop-timeout 1 -v data:/data {IMAGE}"
MOUNT = "/run/quorumfs-volumes/data/mount"
# The machines have no D-Bus, no overlay inside their overlay, no cgroup controllers and no writable kernel settings.
SET_UP = {
    "podman": """
printf '[containers]\\ndefault_ulimits=["nofile=1024:1024","nproc=1024:1024"]\\ndefault_sysctls=[]\\ncgroups="disabled"\\nkeyring=false
[engine]\\nruntime="crun"\\ncgroup_manager="cgroupfs"\\nevents_logger="file"\\n' >/etc/containers/containers.conf
printf '[storage]\\ndriver="vfs"\\nrunroot="/run/containers"\\ngraphroot="/var/lib/containers"\\n' >/etc/containers/storage.conf
rm -rf /var/lib/containers; systemctl add-wants multi-user.target podman-restart.service""",
    "docker": """
mkdir -p /etc/docker; rm -rf /var/lib/docker
echo '{"bridge": "none", "iptables": false, "ip-forward": false, "storage-driver": "vfs", "exec-opts": ["native.cgroupdriver=cgroupfs"]}' \\
  >/etc/docker/daemon.json
systemctl enable --now docker""",
}
MAKE_IMAGE = """
mkdir -p /tmp/image/bin; cd /tmp/image; cp /bin/busybox bin
for library in $(ldd bin/busybox 2>/dev/null | grep -o '/[^ ]*'); do cp --parents $library .; done
chroot . /bin/busybox --install -s /bin; tar -cf ../image.tar ."""
SOCKET = "/run/docker/plugins/quorumfs.sock"
# The essentials of what Quadlet generates, which Debian 12 lacks. Nothing repeats a failed start.
UNIT = f"""[Unit]
Wants=network-online.target
After=network-online.target
[Service]
Delegate=yes
KillMode=mixed
ExecStart=podman run --name site --replace --rm {BOX.replace("data:", "site:")} sh -c 'touch /data/started; exec sleep 9999'
ExecStop=podman rm --force --ignore site
[Install]
WantedBy=multi-user.target
"""
# The plugin starts only once the unit has run Podman.
LATE_PLUGIN = f"""[Service]
ExecStartPre=sh -c 'until systemctl is-failed site || ss -Hxl src {SOCKET} | grep "LISTEN *[1-9]"; do sleep 0.1; done'
"""
FAULTS = ("power cut", "cut link", "shutdown")
ADD_POSTGRES = """
cd /tmp/image; mkdir -p etc usr/bin; mkdir -m 1777 tmp; install -d -m 700 -o 999 data; echo postgres:x:999:999::/:/bin/sh >etc/passwd
version=$(ls /usr/lib/postgresql | tail -n 1)
for program in /usr/lib/postgresql/$version/bin/{postgres,initdb,psql}; do
  cp --parents -L $program $(ldd $program | grep -o '/[^ ]*') .; ln -s $program bin
done
cp --parents -r /usr/share/postgresql/$version/{postgres.bki,*.sql,*.txt,*.sample,timezonesets,tsearch_data,extension/plpgsql*} .
cp --parents /usr/lib/postgresql/$version/lib/{plpgsql,dict_snowball}.so /usr/share/zoneinfo/UTC .; tar -cf ../image.tar ."""
DATABASE = """--name db --restart always --pull never --network none --stop-signal INT --user 999 -v pg:/data -w /data localhost/pg:1 \\
  sh -c 'test -e PG_VERSION || /bin/initdb -k /data; rm -f /tmp/.s.*; exec /bin/postgres -D /data -h "" -k /tmp'"""
NOMAD_SETTINGS = """
data_dir = "/opt/nomad"
disable_update_check = true
consul { auto_advertise = false }
client {
  cpu_total_compute = 2000
  options = { "fingerprint.denylist" = "env_aws,env_azure,env_digitalocean,env_gce,consul,vault" }
}
"""


class Containers:
    def __init__(self, machines: list[Machine], engine: str, source: Path) -> None:
        self.machines = machines
        self.node, self.one, self.other = machines
        self.network = Network(machines)
        self.engine = engine
        self.confirmed: set[str] = set()
        self.manual = (source / "node/docs/containers.md").read_text()

    def example(self, part: str) -> str:
        """Returns the manual's code block that contains `part`, for a machine without a registry."""
        blocks: list[str] = re.findall(r"```\w+\n(.*?)```", self.manual, re.DOTALL)
        return next(block for block in blocks if part in block).replace("busybox", IMAGE)

    def started_at(self, container: str) -> str:
        return self.one.run(f"{self.engine} inspect --format '{{{{.State.StartedAt}}}}' {container}")

    def set_up(self) -> None:
        self.network.start_name_server()
        for machine in self.machines:
            machine.boot()
            machine.connect()
            machine.install("new")
        self.node.run("quorumfs init a")
        for worker in (self.one, self.other):
            worker.run("quorumfs join", self.node.run(f"quorumfs invite {worker.name} --volumes 2>/dev/null"))
            worker.run(f"{SET_UP[self.engine]}\n{MAKE_IMAGE}\n{self.engine} import /tmp/image.tar {IMAGE}")
            worker.run(self.example("volume create").replace("podman", self.engine))

    def share(self) -> None:
        engine = self.engine
        self.one.run(f"{engine} run -d --name app --restart always {BOX} sleep 9999; {engine} exec app sh -c 'echo one >/data/file'")
        has_started, said = self.other.attempt(f"{engine} run --rm {BOX} true")
        assert not has_started and "quorumfs volume access data shared" in said, said
        self.node.run("quorumfs volume access data shared")
        self.other.run(f"{engine} run --rm {BOX} sh -c 'echo other >>/data/file'")
        self.one.run(f"{engine} cp app:/bin/busybox /tmp/copy; systemctl restart quorumfs-volumes")
        self.one.run(f"{engine} run -d --name once {BOX} sleep 9999")
        devices = self.one.run(f"for name in app once; do {engine} exec $name stat -c %d /data; done | uniq | wc -l")
        assert devices == "1", "the containers have different mounts"
        assert self.one.run(f"{engine} exec app cat /data/file") == "one\nother"

    def kill_mount(self) -> None:
        before = [self.started_at(name) for name in ("app", "once")]
        self.one.run(f"sync {MOUNT}; pkill -9 -x quorumfs-mount")
        self.one.wait_for(f"{self.engine} exec app grep other /data/file")
        assert self.started_at("app") != before[0], "a running process got the new mount"
        assert self.started_at("once") == before[1], "a container without a restart policy was restarted"
        self.one.run(f"! {self.engine} exec once ls /data/")
        assert "data: its mount process has died" in self.one.attempt("quorumfs doctor")[1]
        self.one.run(f"{self.engine} rm -f once")
        # The plugin has started this container, which must not end with it.
        restarted = self.started_at("app")
        self.one.run(f"systemctl restart quorumfs-volumes; {self.engine} exec app grep other /data/file")
        assert self.started_at("app") == restarted, "the container ended with the plugin"

    def fence(self) -> None:
        """A volume stays fenced after its machine's fence has ended. `doctor` says so, and its remedy works."""
        engine = self.engine
        self.node.run("quorumfs machines fence w1 --yes")
        self.one.wait_for(f"! ls {MOUNT}/")
        self.node.run("quorumfs machines unfence w1")
        self.one.wait_for("{ quorumfs doctor || true; } | grep 'PROBLEM.* data: .*fenced'")
        self.one.run(f"{engine} stop app; {engine} start app; {engine} exec app grep other /data/file")
        assert "data: " not in self.one.attempt("quorumfs doctor")[1]

    def cut_power(self) -> None:
        self.other.run(f"{self.engine} run -d --name idle {BOX} sleep 9999")
        self.one.run(f"{self.engine} run -d --name inside --restart always -w /data {BOX} sleep 9999")
        self.one.run(f"{self.engine} run -d --name local --restart always {BOX.replace('-v data:/data', '')} sleep 9999")
        self.node.shut_down()
        self.other.run(f"{self.engine} stop idle")
        self.one.send(signal.SIGKILL)
        self.one.wait_until_off()
        self.one.boot()
        self.one.connect()
        self.one.wait_for(f"systemctl is-active {'docker' if self.engine == 'docker' else 'podman-restart'}")
        self.one.wait_for(f"{self.engine} ps && {self.engine} exec local true")
        self.node.boot()
        self.node.connect()
        self.one.wait_for(f"{self.engine} exec app grep other /data/file")
        self.one.wait_for(f"{self.engine} exec inside grep other file")

    def start_unit(self) -> None:
        """A unit that is not ordered after the plugin starts at boot, at its first attempt. With the manual's order, a shutdown
        releases the volume."""
        self.other.run("podman volume create --driver quorumfs site")
        self.other.run("cat >/etc/systemd/system/site.service; systemctl enable site", UNIT)
        self.other.run("mkdir /etc/systemd/system/quorumfs-volumes.service.d; cd $_; cat >late.conf", LATE_PLUGIN)
        self.other.shut_down()
        self.other.boot()
        self.other.connect()
        self.other.wait_for("systemctl is-failed site || podman exec site test -e /data/started")
        self.other.run("systemctl is-active site; rm -r /etc/systemd/system/quorumfs-volumes.service.d")
        order = re.findall("^After=.*", self.example("[Container]"), re.MULTILINE)[0]
        self.other.run(f"sed -i '/^.Unit.$/a {order}' /etc/systemd/system/site.service; systemctl daemon-reload; systemctl disable site")
        self.other.shut_down()
        self.one.run(f"podman volume reload; podman run --rm {BOX.replace('data:', 'site:')} test -e /data/started")
        self.other.boot()
        self.other.connect()

    def stop_plugin(self) -> None:
        """The socket ends with the plugin, also with one that cannot start, because Docker would wait for it."""
        is_gone = f"test ! -e {SOCKET} && ! systemctl is-active quorumfs-volumes"
        self.other.wait_for("systemctl is-active quorumfs-volumes")
        self.other.run("systemctl is-active quorumfs-volumes.socket; systemctl stop quorumfs-volumes")
        self.other.wait_for(is_gone)
        self.other.run("echo QUORUMFS_VOLUME_DIRECTORY=.. >>/etc/quorumfs/volumes.env; ! systemctl start quorumfs-volumes")
        self.other.wait_for(is_gone)
        self.other.run(f"sed -i '$d' /etc/quorumfs/volumes.env; systemctl start quorumfs-volumes; {self.engine} volume inspect data")
        self.other.run("kill -9 $(systemctl show --value --property MainPID quorumfs-volumes)")
        self.other.wait_for(f"curl -fsS --unix-socket {SOCKET} -d '' http://plugin/Plugin.Activate")

    def remove(self) -> None:
        self.one.run(f"{self.engine} rm -f app inside local")
        self.other.run(f"{self.engine} rm idle")
        self.other.wait_for(f"{{ {self.engine} volume rm data 2>&1 || true; }} | grep 'kept for w1'")
        self.one.wait_for(f"{self.engine} volume rm data")
        assert "volumes/data" not in self.node.run("quorumfs ls volumes")

    def sql(self, statement: str) -> str:
        return f'{self.engine} exec db psql -h /tmp -Atqc "{statement}"'

    def start_database(self) -> None:
        for worker in (self.one, self.other):
            worker.run(f"{MAKE_IMAGE.replace('mkdir -p', 'rm -rf /tmp/image; mkdir -p')}\n{ADD_POSTGRES}")
            worker.run(f"{self.engine} import /tmp/image.tar localhost/pg:1; rm -r /tmp/image*")
            worker.run(f"{self.engine} volume create --driver quorumfs -o uid=999 -o mode=700 pg")
        self.one.run(f"{self.engine} run -d {DATABASE}")
        self.one.wait_for(self.sql("create table rows(name text)"))
        # Without `nocopy`, Docker needs the volume to create a container.
        self.other.run(f"{self.engine} create {DATABASE.replace('pg:/data', 'pg:/data:nocopy') if self.engine == 'docker' else DATABASE}")
        has_started, said = self.other.attempt(f"{self.engine} start db")
        assert not has_started and "held by w1" in said, said

    def move_database(self, number: int, fault: str) -> None:
        old, new = (self.other, self.one) if number % 2 else (self.one, self.other)

        def insert(worker: Machine, row: str) -> bool:
            is_confirmed = worker.attempt("timeout 20 " + self.sql(f"insert into rows values ('{number} {row}')"))[0]
            self.confirmed.update([f"{number} {row}"] if is_confirmed else [])
            return is_confirmed

        def start() -> bool:
            has_started, said = new.attempt(f"{self.engine} start db")
            if command := re.search("`(quorumfs token revoke .*?)`", said):
                self.node.run(command[1])
            return has_started

        assert insert(old, "before")
        if fault == "shutdown":
            old.shut_down()
        else:
            call("ip", "link", "set", f"to-{old.name}", "nomaster")
        if fault == "power cut":
            old.send(signal.SIGKILL)
            old.wait_until_off()
        wait_for(f"{new.name} starts the database", start)
        wait_for("the database works", lambda: insert(new, "after"))
        if fault == "cut link":
            call("ip", "link", "set", f"to-{old.name}", "master", "switch")
        else:
            old.boot()
            old.connect()
            old.wait_for(f"journalctl -b -u quorumfs-volumes | grep 'held by {new.name}'")
        assert not insert(old, "on the old worker"), "two servers are running"
        assert insert(new, "beside the old worker")
        if fault == "cut link":
            # Podman reports an error, because it first tries to restart the container.
            old.wait_for(f"{self.engine} stop db || test -z \"$({self.engine} ps --quiet)\"")
        lost = self.confirmed - set(new.run(self.sql("select name from rows")).splitlines())
        assert not lost, f"confirmed rows are lost: {lost}"

    def compose(self) -> None:
        text = self.example("external").replace("    restart:", "    network_mode: none\n    stop_grace_period: 1s\n    restart:")
        self.one.run(self.example("volume create").replace("podman", self.engine))
        self.one.run("mkdir /srv/app; cd /srv/app; cat >docker-compose.yml; docker-compose up -d", text)
        self.node.wait_for("quorumfs get volumes/data/starts | grep .")
        self.one.run("cd /srv/app; docker-compose down")
        self.other.run("mkdir /srv/app; cd /srv/app; cat >docker-compose.yml; docker-compose up -d", text)
        self.node.wait_for("quorumfs get volumes/data/starts | wc -l | grep -x 2")
        self.other.run("cd /srv/app; docker-compose down")

    def run_nomad(self, program: Path) -> None:
        shutil.copy(program, self.one.root / "usr/bin/nomad")
        self.one.run("cat >/etc/nomad.hcl; systemd-run --unit nomad nomad agent -dev -config /etc/nomad.hcl", NOMAD_SETTINGS)
        self.one.wait_for("nomad node status | grep ready")
        self.one.run("nomad job run -detach -", self.example("csi_plugin"))
        self.one.wait_for("nomad plugin status quorumfs | grep -cE '(Controllers|Nodes) Healthy += 1' | grep -x 2")
        self.one.run("nomad volume create -", self.example("capacity_min"))
        self.one.run("nomad job run -detach -", self.example("volume_mount").replace("image =", 'network_mode = "none"\nimage ='))
        self.node.wait_for("quorumfs get csi/volumes/shared/files/starts | grep .")
        self.one.run("nomad job stop -detach -purge app")
        self.one.wait_for("nomad volume delete shared")
        assert "shared" not in self.node.run("quorumfs ls csi; quorumfs token list")
