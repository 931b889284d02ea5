"""Two nodes serve a Samba share at one address, as the manual's page on a NAS says, and lose power in turn.

Invariants: the commands and the share come from the page. After a cut, no command repairs anything, not even the client's ARP cache.
"""

import re
import signal
import time
from pathlib import Path

from lifecycle import SHARED
from machines import SUBNET, Machine, Network, call

NAMES = ("a", "b", "c", "desk")
TOOLS = ("ctdbd", "ethtool", "setfacl", "smbclient", "smbd")
# smbclient has no command that flushes a file.
CLIENT_LIBRARY = Path("/usr/lib/python3/dist-packages/impacket/smb3.py")
OUTAGE_S_MAX = 30
ADDRESS = f"{SUBNET}.100"
SMBCLIENT = f"smbclient //{ADDRESS}/office -U anna%word"
# A machine in namespaces must neither get real-time priority nor use the host's SysRq key.
SPARE_HOST = r"""
printf '[legacy]\nrealtime scheduling = false\n' >>/etc/ctdb/ctdb.conf
ctdb event script disable legacy 05.system
"""
# Records the checksum of each file as soon as its flush is acknowledged.
WRITER = f"""
import hashlib, os, random, time, uuid
from impacket.smbconnection import SMBConnection

connection = SMBConnection("{ADDRESS}", "{ADDRESS}")
connection.login("anna", "word")
tree = connection.connectTree("office")
while True:
    name, data = f"flushed-{{uuid.uuid4()}}", os.urandom(random.randint(1, 200_000))
    file = connection.createFile(tree, name)
    connection.writeFile(tree, file, data)
    assert connection.getSMBServer().flush(tree, file)
    with open("/flushed", "a") as record:
        print(hashlib.sha256(data).hexdigest(), name, sep="  ", file=record)
    connection.closeFile(tree, file)
    time.sleep(0.05)
"""
# Opens a document on the first server as an office program does, and tries to change it through the second.
RIVALS = """
import io, sys
from impacket.nt_errors import STATUS_SHARING_VIOLATION
from impacket.smb3structs import FILE_SHARE_READ
from impacket.smbconnection import SessionError, SMBConnection

first, second = (SMBConnection(address, address) for address in sys.argv[1:])
for connection in (first, second):
    connection.login("anna", "word")
tree = first.connectTree("office")
document = first.createFile(tree, "budget", shareMode=FILE_SHARE_READ)
save = lambda: second.putFile("office", "budget", io.BytesIO(b"rival").read)
for change in (save, lambda: second.deleteFile("office", "budget")):
    try:
        change()
    except SessionError as error:
        assert error.getErrorCode() == STATUS_SHARING_VIOLATION, error
    else:
        sys.exit("the second server has changed a document that is open on the first")
first.closeFile(tree, document)
save()
"""


class Share:
    def __init__(self, machines: list[Machine], source: Path) -> None:
        self.machines = machines
        self.a, self.b, self.c, self.desk = machines
        self.servers = (self.a, self.b)
        self.network = Network(machines)
        self.page = (source / "node/docs/nas.md").read_text()

    def printed(self, part: str) -> str:
        """Returns the page's only block or inline command that contains `part`."""
        pieces = re.findall(r"```\w+\n(.*?)```|`([^`\n]+)`", self.page, re.DOTALL)
        [found] = [block or inline for block, inline in pieces if part in block or part in inline]
        return str(found)

    def wait_until_healthy(self) -> None:
        for server in self.servers:
            server.wait_for("ctdb nodestatus all")
        self.c.wait_for("quorumfs --json members | grep '\"failures_tolerated\": *1'")

    def set_password(self) -> None:
        for server in self.servers:
            server.run(self.printed("smbpasswd -a").replace("-a", "-s -a"), "word\nword\n")

    def set_up(self) -> None:
        self.network.start_name_server()
        for machine in self.machines:
            machine.boot()
            machine.connect()
        for node in (self.a, self.b, self.c):
            node.install("new")
        self.a.run("quorumfs init a")
        for node in (self.b, self.c):
            node.run("quorumfs join", self.a.run(f"quorumfs invite {node.name} 2>/dev/null"))
        self.a.run(self.printed("group add"))
        for server in self.servers:
            server.run(f"quorumfs join {SHARED}", self.c.run(f"quorumfs invite {server.name} --mount 2>/dev/null"))
            server.run("cat >>/etc/samba/smb.conf", self.printed("[office]"))
        self.set_password()
        self.a.run(self.printed("systemctl restart smbd"))
        self.desk.wait_for(f"{SMBCLIENT.replace(ADDRESS, 'a')} -c ls")

    def add_ctdb(self) -> None:
        self.c.run(self.printed("lock_timeout_s"))
        recipe = self.printed("/etc/ctdb/nodes")
        for example, own in (("10", ADDRESS), ("11", self.a.address), ("12", self.b.address)):
            recipe = recipe.replace(f"192.168.1.{example}", own)
        for server in self.servers:
            server.run(SPARE_HOST + recipe)
            # The first one gets the lock and the address.
            self.a.wait_for(f"ip address | grep -F {ADDRESS}/")
        self.wait_until_healthy()
        self.set_password()
        self.desk.run("cat >/writer; touch /flushed", WRITER)

    def check_share_modes(self) -> None:
        """Each server sees the files that are open on the other."""
        # With equal device numbers, this would pass without the recipe's module `fileid`.
        assert len({server.run(f"stat -c %d {SHARED}") for server in self.servers}) == len(self.servers)
        for server in self.servers:
            self.desk.wait_for(f"{SMBCLIENT.replace(ADDRESS, server.address)} -c ls")
        self.desk.run(f"/usr/bin/python3 - {self.a.address} {self.b.address}", RIVALS)

    def cut_power(self, server: Machine) -> None:
        """Cuts the power in the worst case: `server` has the address, holds the lock of CTDB, and leads the cluster."""
        self.c.wait_for(f"quorumfs members transfer-leader {server.name}")
        server.run(f"ip address | grep -F {ADDRESS}/; test $(ctdb leader) = $(ctdb pnn)")
        count = int(self.desk.run("wc -l </flushed"))
        self.desk.run("systemd-run --unit writer /usr/bin/python3 /writer")
        self.desk.wait_for(f"! systemctl is-active writer || test $(wc -l </flushed) -ge {count + 20}")
        self.desk.run("journalctl --unit writer; systemctl is-active writer")
        # The kernel would otherwise close the connections of the killed processes, which ends a session early.
        call("ip", "link", "set", f"to-{server.name}", "nomaster")
        began = time.monotonic()
        server.send(signal.SIGKILL)
        server.wait_until_off()
        self.desk.wait_for(f"timeout 1 bash -c '</dev/tcp/{ADDRESS}/445'; {SMBCLIENT} -c 'put /etc/hostname after-{server.name}'")
        outage_s = time.monotonic() - began
        self.desk.run("systemctl stop writer || true; systemctl reset-failed")
        print(f"back after {outage_s:.1f} s, {self.check_files()} flushed files intact", end=", ")
        assert outage_s <= OUTAGE_S_MAX, f"the share was down for {outage_s:.1f} s"

    def restore_power(self, server: Machine) -> None:
        server.boot()
        server.connect()
        self.wait_until_healthy()
        self.check_files(server.address)

    def check_files(self, address: str = ADDRESS) -> int:
        """Reads all flushed files from the server at `address`, and returns their number."""
        fetch = f"{SMBCLIENT.replace(ADDRESS, address)} -c 'prompt; mget flushed-*'"
        self.desk.run(f"cd $(mktemp -d); {fetch}; sha256sum --check --strict --quiet /flushed")
        return int(self.desk.run("wc -l </flushed"))
