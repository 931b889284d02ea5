"""Databases and VM images in a mount, and the checks that their own programs make of them.

Invariant: work ends in a crash, so the newest rows of the databases exist only in their logs.
"""

from pathlib import Path

from lifecycle import SHARED
from machines import Machine

FOLDER = "services"
POSTGRES = max(map(str, Path("/usr/lib/postgresql").glob("*/bin")), default="/usr/lib/postgresql/bin")
TOOLS = (f"{POSTGRES}/postgres", "qemu-img", "qemu-io", "sqlite3")
IMAGE_BYTES = 4 << 20
ROWS = 2000
PRELUDE = f"""
cd {SHARED}/{FOLDER}
export PGDATA=$PWD/postgres PGHOST=/run/postgres PGDATABASE=template1
install -d -o postgres $PGHOST
pg() {{ setpriv --reuid postgres --regid postgres --clear-groups {POSTGRES}/"$@"; }}
start() {{ pg pg_ctl start --silent --timeout 170 --log $PGHOST/log -o "-k $PGHOST -h '' -c autovacuum=off" ||
  {{ cat $PGHOST/log; false; }}; }}
sql() {{ pg psql --quiet --no-align --tuples-only --command "$1"; }}
lite() {{ sqlite3 -bail notes.db '.dbconfig no_ckpt_on_close on' "$1" | tail -n +2; }}
"""
CREATE = f"""
install -d -o postgres -m 700 postgres
# A local directory is faster, and one database is enough.
pg initdb --no-sync --data-checksums --wal-segsize 1 --locale C $PGHOST/new
echo "update pg_database set datistemplate = false where datname = 'template0'
drop database template0
drop database postgres
create extension amcheck
create table notes (id serial primary key, text text)" | pg postgres --single -F -c exit_on_error=on -D $PGHOST/new template1
cp -a $PGHOST/new/. postgres
lite 'pragma journal_mode = wal; create table notes (id integer primary key, text unique)'
mkdir vms; head -c {IMAGE_BYTES} /dev/urandom >/srv/disk.raw
qemu-img convert -O qcow2 /srv/disk.raw vms/template.qcow2; sync vms/template.qcow2
for guest in web mail spare; do cp vms/template.qcow2 vms/$guest.qcow2; done
"""
WORK = f"""
start
sql 'insert into notes (text) select md5(n::text) from generate_series(1, {ROWS}) n'
pg pg_ctl stop --silent --mode immediate
lite 'insert into notes (text) select hex(randomblob(16)) from generate_series(1, {ROWS})'
test -s notes.db-wal
qemu-io -c "write -P $((RANDOM % 256)) 1M 64k" vms/web.qcow2
"""
CHECK = f"""
start
test "$(sql 'select count(*) from notes')" = {ROWS}
pg pg_amcheck --heapallindexed --table notes
pg pg_ctl stop --silent
pg pg_checksums --check
test "$(lite 'pragma integrity_check; select count(*) from notes' | xargs)" = 'ok {ROWS}'
for image in vms/*.qcow2; do
  qemu-img check $image
  qemu-img compare $image /srv/expected/{FOLDER}/$image
done
"""
# Keeps each file's size and time.
ENCRYPT = """
import os, pathlib
for path in pathlib.Path().rglob("*"):
    if path.is_file():
        found = path.stat()
        with path.open("r+b") as file:
            file.write(os.urandom(min(found.st_size, 512)))
        os.utime(path, ns=(found.st_atime_ns, found.st_mtime_ns))
"""


def create(machine: Machine) -> None:
    machine.run(f"mkdir {SHARED}/{FOLDER}; {PRELUDE} {CREATE}")


def work_and_crash(machine: Machine) -> None:
    machine.run(f"{PRELUDE} {WORK} sync .")


def encrypt(machine: Machine) -> None:
    machine.run(f"{PRELUDE} python3 -; echo pay >ransom-note; mv vms/mail.qcow2 vms/mail.locked; sync .", ENCRYPT)


def check(machine: Machine) -> None:
    """Requires the state after the first `work_and_crash`. Recovery changes the files."""
    machine.run(f"{PRELUDE} {CHECK} sync .")
