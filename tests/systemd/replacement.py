"""A cluster replaces all its nodes and then its CA, while a client writes and verifies files. Each step builds on the one before.

Invariant: only invitations pass between the machines. The copies of certificates serve only to check that they are rejected.
"""

import json
import signal

from lifecycle import SHARED, WRITE
from machines import Machine, Network

NAMES = ("a", "b", "c", "d", "e", "f", "desk")
TLS = "/etc/quorumfs/node-tls"
# Ends at its first error. One file stays open and locked throughout.
WORKLOAD = f"""
exec 3>>{SHARED}/log
flock 3
until [ -e /stop ]; do
  {WRITE}
  echo $file >&3
  shuf -n 2 /synced | sha256sum --check --strict --quiet
  sleep 0.2
done
sync {SHARED}/log
"""


class Replacement:
    def __init__(self, machines: list[Machine]) -> None:
        self.a, self.b, self.c, self.d, self.e, self.f, self.desk = machines
        self.nodes = [self.a]
        self.network = Network(machines)
        self.retired: dict[str, str] = {}

    def start(self, machine: Machine) -> None:
        machine.boot()
        machine.connect()
        machine.install("new")

    def add(self, node: Machine, invitation: str = "") -> None:
        self.start(node)
        node.run("quorumfs join", invitation or self.nodes[-1].run(f"quorumfs invite {node.name} 2>/dev/null"))
        self.nodes.append(node)

    def check_progress(self) -> None:
        """Waits until the three nodes are the only members, and the workload has advanced."""
        for node in self.nodes:
            node.wait_for("""test "$(quorumfs members | awk '/:3030/ { printf $2 }')" = yesyesyes; quorumfs ls""")
        written = self.desk.run("wc -l </synced")
        self.desk.wait_for(f"test -e /ended || test $(wc -l </synced) -gt {written}")
        self.desk.run("cat /errors; test ! -e /ended")

    def accepts(self, node: Machine, identity: str) -> bool:
        request = f"curl -sSf --cacert {TLS}/ca.pem --cert /run/identity.pem https://{node.name}:8081/tokens"
        return node.attempt(f"cat >/run/identity.pem; {request}", identity)[0]

    def identity_of(self, node: Machine) -> str:
        """Returns the node's certificate and key, which work now."""
        identity = node.run(f"cat {TLS}/node.pem {TLS}/node-key.pem")
        assert self.accepts(node, identity), f"{node.name} rejects its own certificate"
        return identity

    def check_rejected(self) -> None:
        for node in self.nodes:
            self.identity_of(node)
            for name, identity in self.retired.items():
                assert not self.accepts(node, identity), f"{node.name} accepts the old certificate of {name}"

    def set_up(self) -> None:
        self.network.start_name_server()
        self.start(self.a)
        invitations = json.loads(self.a.run("quorumfs --json init a b c").splitlines()[-1])["invitations"]
        for node in (self.b, self.c):
            self.add(node, invitations[node.name])
        self.start(self.desk)
        self.desk.run(f"quorumfs join {SHARED}", self.a.run("quorumfs invite desk --mount 2>/dev/null"))
        self.desk.run("cat >/workload; touch /synced; (set +e; bash -euo pipefail /workload; echo $? >/ended) >/errors 2>&1 &", WORKLOAD)
        self.check_progress()

    def retire(self, node: Machine) -> None:
        self.retired[node.name] = self.identity_of(node)
        self.nodes.remove(node)

    def diagnose(self) -> None:
        """The user of the service can read /home, but not in its sandbox."""
        node, settings, file = self.c, "/etc/quorumfs/node.toml", "/home/webhook"
        node.run(f"quorumfs doctor; cp {settings} /run/before; echo http://127.0.0.1:9/ >{file}")
        node.run(f"echo 'webhook = \"{file}\"' >>{settings}; {{ ! quorumfs doctor; }} | grep 'cannot start.*{file}'")
        node.run("! systemctl restart quorumfs-node")
        node.run(f"cp /run/before {settings}; {{ ! quorumfs doctor; }} | grep 'node is stopped'")
        node.run("systemctl start quorumfs-node; quorumfs doctor")

    def replace_destroyed(self) -> None:
        self.retire(self.a)
        self.a.send(signal.SIGKILL)
        self.a.wait_until_off()
        self.c.wait_for("quorumfs ls")
        self.add(self.d)
        self.b.run("quorumfs members remove a")
        self.check_progress()

    def replace_running(self) -> None:
        self.retire(self.b)
        self.add(self.e)
        self.b.run("quorumfs leave; test -e /var/lib/quorumfs/identity.toml; ! systemctl is-active quorumfs-node")
        self.check_progress()
        # This one keeps running after its removal.
        self.retire(self.c)
        self.add(self.f)
        self.d.run("quorumfs members remove c")
        self.check_progress()
        self.check_rejected()

    def rotate(self) -> None:
        self.retired |= {node.name: self.identity_of(node) for node in self.nodes}
        authorities = f"$(grep -c BEGIN {TLS}/ca.pem)"
        # A rotation waits for every node, so the command is certain to be killed half-way.
        self.f.run("systemctl stop quorumfs-node")
        self.d.wait_for("quorumfs ls")
        self.d.run(f"quorumfs tls rotate --yes & until [ {authorities} -gt 1 ]; do kill -0 $!; sleep 0.1; done; kill -9 $!")
        self.f.run("systemctl start quorumfs-node")
        self.check_progress()
        self.e.run("quorumfs tls rotate --yes")
        self.check_rejected()
        # New connections must work too.
        for node in self.nodes:
            node.run(f"test {authorities} = 1; systemctl restart quorumfs-node")
            self.check_progress()

    def reboot_client(self) -> None:
        self.desk.wait_for("touch /stop; test -s /ended")
        self.desk.run("cat /errors; test ! -s /errors; grep -x 0 /ended")
        self.desk.shut_down()
        self.desk.boot()
        self.desk.connect()
        self.desk.wait_for("quorumfs status")
        self.desk.run(f"cut -c 67- /synced | cmp {SHARED}/log; {WRITE} sha256sum --check --strict --quiet /synced; quorumfs doctor")
        self.desk.run(f"quorumfs leave; rmdir {SHARED}; test ! -s /etc/fstab")
