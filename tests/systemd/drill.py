"""A cluster is backed up, and restored after the loss of a folder, after ransomware, and after its own loss.

Each step builds on the one before.

Invariant: the timers start every backup, and nothing of the first cluster survives but the backups.
"""

import json
import signal

import applications
from applications import FOLDER, IMAGE_BYTES
from lifecycle import SETTINGS, SHARED
from machines import Machine, Network, wait_for

NAMES = ("a", "b", "vault")
TOOLS = ("restic", "rsync", "setfacl", "setfattr", *applications.TOOLS)
BACKUP = "/srv/backup"
RESTIC = "restic --repo /srv/restic --password-file /etc/restic.key"
# The second cluster is a destination too.
MIRROR = f"{SHARED}/mirror"
TIMER_SETTINGS = "/etc/systemd/system/quorumfs-backup@.timer.d"
FILL = """
mkdir -p team/empty apps/media; cd team
head -c 3M /dev/urandom >large; echo small >'a name'; ln large hard; ln -s large soft; mkfifo pipe; mknod null c 1 3
truncate -s 9M sparse; echo end >>sparse; chown 12:34 large; chmod 4750 large; touch -d 2001-02-03 'a name'
setfattr -n user.note -v kept large; setfacl -m u:77:rw sparse; setfacl -d -m g:78:rx empty
"""
TAGGED = "-H 'x-amz-meta-colour: green' -H 'content-type: text/x-note'"


def s3(node: Machine, options: str) -> str:
    """Sends a request for the object `note` in the bucket `media`, and returns the response's headers."""
    return node.run(
        f"""eval "$(quorumfs token create s3 --s3 --directory apps 2>/dev/null)"
        curl -sSfi --cacert /etc/quorumfs/node-tls/ca.pem --aws-sigv4 aws:amz:us-east-1:s3 -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' \\
          --user "$AWS_ACCESS_KEY_ID:$AWS_SECRET_ACCESS_KEY" {options} https://{node.name}:9000/media/note"""
    )


def stored_bytes(node: Machine) -> int:
    token = "-H \"Authorization: Bearer $(quorumfs token create metrics-$RANDOM --scope admin 2>/dev/null)\""
    metrics = node.run(f"curl -sSf --cacert /etc/quorumfs/node-tls/ca.pem {token} https://{node.name}:8081/metrics")
    return int(json.loads(metrics)["content"]["bytes"])


class Drill:
    def __init__(self, machines: list[Machine]) -> None:
        self.machines = machines
        self.old, self.new, self.vault = machines
        self.network = Network(machines)
        self.object_headers: list[str] = []
        self.distinct_bytes = 0

    def create_cluster(self, node: Machine) -> None:
        node.run(f"""echo 's3 = "{node.name}:9000"' >>{SETTINGS}; quorumfs init {node.name}""")

    def mount(self, node: Machine, directory: str) -> None:
        self.vault.run(f"quorumfs join {directory}", node.run("quorumfs invite vault --mount 2>/dev/null"))

    def successes(self) -> list[str | None]:
        return [job["last_success"] for job in json.loads(self.old.run("quorumfs --json backup list"))]

    def wait_for_backups(self, after: list[str | None]) -> None:
        def are_done() -> bool:
            return all(now != before for now, before in zip(self.successes(), after, strict=True))

        wait_for("every job has succeeded", are_done)
        self.vault.wait_for("! systemctl list-units --state=activating 'quorumfs-backup@*.service' | grep quorumfs")

    def headers_of_object(self, node: Machine) -> list[str]:
        return sorted(line for line in s3(node, "--head").splitlines() if line.startswith(("etag", "content-type", "x-amz-meta")))

    def compare(self, machine: Machine, copy: str) -> None:
        differences = machine.run(f"rsync -nacHAX --delete --itemize-changes --exclude /mirror /srv/expected/ {copy}/")
        attributes = f"getfattr --recursive --no-dereference --dump --match - /srv/expected/team {copy}/team"
        assert not differences, f"{copy} differs: {differences}\n{machine.run(attributes)}"

    def restore_into(self, node: Machine, options: str) -> None:
        """Requires that the cluster stores equal files only once."""
        self.vault.run("cat >/ca.pem", node.run("cat /etc/quorumfs/node-tls/ca.pem"))
        self.vault.run("cat >/token", node.run("quorumfs token create restore-$RANDOM --scope admin 2>/dev/null"))
        before = stored_bytes(node)
        self.vault.run(f"quorumfs backup restore {BACKUP} {options} --node {node.name}:8081 --tls-ca /ca.pem --token-file /token")
        added = stored_bytes(node) - before
        assert IMAGE_BYTES < added < self.distinct_bytes + IMAGE_BYTES, f"{added} bytes were stored for {self.distinct_bytes}"

    def set_up(self) -> None:
        self.network.start_name_server()
        for machine in self.machines:
            machine.boot()
            machine.connect()
            machine.install("new")
        for node in (self.old, self.new):
            self.create_cluster(node)
        self.mount(self.new, SHARED)
        self.old.run(f"quorumfs invite own --mount 2>/dev/null | quorumfs join {SHARED}; cd {SHARED}; {FILL}")
        self.old.run("quorumfs quota set team --bytes 1GiB")
        applications.create(self.old)
        s3(self.old, f"-X PUT --data-binary text {TAGGED}")

    def back_up(self) -> None:
        self.vault.run(f"echo secret >/etc/restic.key; {RESTIC} init")
        for name, arguments in (("disk", BACKUP), ("mirror", MIRROR), ("cloud", f"-- {RESTIC} backup .")):
            said = self.vault.run(f"quorumfs backup init {arguments}", self.old.run(f"quorumfs backup add {name} 2>/dev/null"))
            assert "timer is enabled" in said, said
        self.wait_for_backups([None] * 3)

    def catch_up(self) -> None:
        """The backup machine is off for two days, during which files change and the CA is replaced."""
        before = self.successes()
        # The first check may come before the network or the mount, and the test cannot wait a quarter of an hour for the next.
        self.vault.run(f"mkdir {TIMER_SETTINGS}; cat >{TIMER_SETTINGS}/often.conf", "[Timer]\nOnCalendar=*:*:0/5\nAccuracySec=1s\n")
        self.vault.run("""sed -i 's/"stored_s": [0-9]*/"stored_s": 1/' /var/lib/quorumfs-backup/*/job.json""")
        self.vault.shut_down()
        applications.work_and_crash(self.old)
        self.old.run(f"cd {SHARED}/team; echo more >>large; mv sparse renamed; quorumfs tls rotate --yes")
        self.vault.boot()
        self.vault.connect()
        self.wait_for_backups(before)

    def lose_folder(self) -> None:
        self.old.run(f"rsync -aHAX {SHARED}/ /srv/expected/")
        files = self.old.run(f"find /srv/expected/{FOLDER} -type f -exec cksum {{}} +").splitlines()
        self.distinct_bytes = sum(int(size) for _, size in {tuple(line.split()[:2]) for line in files})
        self.old.run(f"rm -r {SHARED}/{FOLDER}; sync {SHARED}")
        self.restore_into(self.old, f"--only {FOLDER}")
        # The parent has changed, and is not part of the restore.
        self.old.run(f"touch -r /srv/expected {SHARED}")
        self.compare(self.old, SHARED)
        applications.check(self.old)

    def suffer_ransomware(self) -> None:
        applications.work_and_crash(self.old)
        applications.encrypt(self.old)
        self.restore_into(self.old, "--overwrite --delete")
        self.compare(self.old, SHARED)
        self.keep_expected()
        applications.check(self.old)

    def keep_expected(self) -> None:
        self.mount(self.old, "/mnt/old")
        self.vault.run("rsync -aHAX /mnt/old/ /srv/expected/; test -s /srv/expected/team/renamed; quorumfs leave /mnt/old")

    def destroy(self) -> None:
        self.object_headers = self.headers_of_object(self.old)
        assert len(self.object_headers) == 3, self.object_headers
        self.old.send(signal.SIGKILL)
        self.old.wait_until_off()

    def restore(self) -> None:
        self.restore_into(self.new, "")
        # The root contains the mirror, so the restore does not set its time.
        self.vault.run(f"touch -r /srv/expected {SHARED}")
        self.compare(self.vault, SHARED)
        applications.check(self.vault)
        self.new.run("quorumfs quota get team | grep '1.0 GiB'")
        assert self.headers_of_object(self.new) == self.object_headers

    def check_other_backups(self) -> None:
        self.vault.run(f"quorumfs backup verify mirror; test $(ls -d {MIRROR}/2* | wc -l) = 2")
        self.compare(self.vault, f"{MIRROR}/latest/files")
        # restic does not store the top directory.
        self.vault.run(f"{RESTIC} restore latest --target /srv/restored; chmod --reference /srv/expected /srv/restored")
        self.vault.run("touch -r /srv/expected /srv/restored")
        self.compare(self.vault, "/srv/restored")
        self.vault.run("quorumfs backup remove cloud; ! systemctl is-enabled quorumfs-backup@cloud.timer")
