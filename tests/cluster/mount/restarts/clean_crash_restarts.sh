# shellcheck shell=bash
# The script of the test of this name in restarts.rs. `run_isolated` supplies its variables and functions.
set -e
: "${m:?}" "${nodes:?}"

scripts/cluster.sh up --nodes 1
mount --make-shared home
touch "$m/bare"
mount -t quorumfs -o log-file=/run/log "$nodes" "$m"
echo text >"$m/file"
sync "$m/file"
mount -o remount,ro,nosuid "$m"
(
  set +x
  until [ -e enough ]; do [ ! -e "$m/bare" ]; done
) &
watcher=$!
crash 'restarting the mount in 1 s'
await grep text "$m/file"
touch enough
wait $watcher
fails Read-only touch "$m/file"
crash 'restarting the mount in 2 s'
await grep text "$m/file"
umount "$m"
gone "$m"
await stopped
# An unmount cancels the restart.
mount -t quorumfs -o log-file=/run/log "$nodes" "$m"
crash restarting
umount -l "$m"
await stopped
gone "$m"
# The cache is opened before the mount hides it.
mkdir cached
mount -t quorumfs -o mount-timeout=none,cache-dir=/run/cached/cache "$nodes" cached
umount cached
