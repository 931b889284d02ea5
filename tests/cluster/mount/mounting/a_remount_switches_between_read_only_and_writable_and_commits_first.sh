# shellcheck shell=bash
# The script of the test of this name in mounting.rs. `run_isolated` supplies its variables and functions.
set -e
: "${m:?}" "${nodes:?}" "${sample:?}"

scripts/cluster.sh up --nodes 1
fails 'not a QuorumFS mount' quorumfs-mount -o remount,ro "$nodes" /run/home
mount -t quorumfs -o ro,durability=fsync,fsname=named,restart=never "$nodes" "$m"
fails Read-only mkdir "$m/directory"
quorumfs-mount -o remount,nosuid,noexec,noatime "$nodes" "$m"
grep " $m fuse.quorumfs ro,nosuid,noexec,noatime," /proc/mounts
quorumfs-mount -o remount,exec,atime "$nodes" "$m"
grep " $m fuse.quorumfs ro,nosuid,relatime," /proc/mounts
mount -o remount,rw "$m"
mkdir "$m/directory"
exec 3>"$m/open"
fails 'open for writing' mount -o remount,ro "$m"
exec 3>&-
for n in $(seq 50); do echo "$n" >"$m"/directory/"$n"; done
pid=$(process)
echo last >"$m/directory/last"
mount -o remount,ro "$m"
fails Read-only touch "$m"
kill -9 "$pid"
fails 'process has died' mount -o remount,ro "$m"
[ "$(cat "$sample/directory/last")" = last ]
[ "$(cat "$sample"/directory/* | wc -l)" = 51 ]
