# shellcheck shell=sh
# Precedes the scripts of transfer.rs. `same A B` compares two trees, and `received_below BYTES` runs the job `vault` and checks its traffic.
set -e

same() {
  differences=$(rsync -naciHAX --modify-window=-1 --delete "$1/" "$2/")
  test -z "$differences" || {
    echo "$2: $differences" >&2
    exit 1
  }
}
edit() { echo "$3" | dd of="$1" bs=1 seek="$2" conv=notrunc status=none; }
flip() {
  touch -r "$1" time
  dd if="$1" bs=1 count=1 status=none | LC_ALL=C tr '\000-\377' '\001-\377\000' | dd of="$1" conv=notrunc status=none
  touch -r time "$1"
}
set_up() { quorumfs backup add vault | quorumfs backup init "$@" --no-timer; }
received_below() {
  quorumfs --json backup run vault >outcome
  bytes=$(sed 's/.*"received_bytes":\([0-9]*\).*/\1/' outcome)
  test "$bytes" -lt "$1" || {
    echo "received $bytes bytes" >&2
    exit 1
  }
}
export QUORUMFS_BACKUP_STATE="$PWD/state"
