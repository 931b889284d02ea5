# shellcheck shell=bash
# The script of the test of this name in fences.rs. `run_isolated` supplies its variables and functions.
set -e
: "${m:?}" "${nodes:?}"

scripts/cluster.sh up --nodes 1
export QUORUMFS_NODE=127.0.0.1:8081
session() { quorumfs mounts | grep ":$m  " | cut -d ' ' -f 1; }
start() {
  : >log
  mount -t quorumfs -o log-file=/run/log,restart=always,"$1" "$nodes" "$m"
}
start
umount "$m"
unlisted() { ! quorumfs mounts --all | grep "$m"; }
await unlisted

# The session from before a crash names the restarted mount, and a second crash does not end the fence.
start
first=$(session)
kill -9 "$(process)"
await grep restarting log
await touch "$m/file"
await quorumfs mounts fence "$first"
quorumfs mounts --all | grep "$m .*: fenced"
await grep 'has fenced' log
fails 'Permission denied' mkdir "$m/late"
kill -9 "$(process)"
await grep 'cannot mount: .*has fenced' log
await_failure 'not connected' mkdir "$m/late"
umount "$m"
gone "$m"

start identity-file=/run/kept/identity
mkdir "$m/early"
exec 3>"$m/early/file"
quorumfs mounts fence "$(session)"
await grep 'has fenced' log
echo lost >&3 || true
exec 3>&-
umount "$m"
gone "$m"
fails 'delete /run/kept/identity' start identity-file=/run/kept/identity
rm kept/identity
start identity-file=/run/kept/identity
mkdir "$m/late"
umount "$m"
echo text >other
fails 'no identity' start identity-file=/run/other
