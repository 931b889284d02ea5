# shellcheck shell=bash
# The script of the test of this name in restarts.rs. `run_isolated` supplies its variables and functions.
set -e
: "${m:?}" "${nodes:?}" "${sample:?}"

scripts/cluster.sh up --nodes 1
echo "$nodes $m quorumfs log-file=/run/log 0 0" >/etc/fstab
stays_dead() {
  crash "run .mount $m"
  grep "$1" log
  await stopped
  fails 'not connected' ls "$m"
}
touch "$sample"/{locked,mapped,written,other}
sync "$sample"
mount "$m"
mkdir "$m/inner"
sync "$m"
mount -t tmpfs none "$m/inner"
stays_dead 'mounts inside'
mount "$m"
exec 3<"$m/locked"
flock 3
stays_dead 'file locks'
mount "$m"
exec 3<>"$m/mapped"
stays_dead mmap
mount -o restart=always "$m"
exec 3<>"$m/other"
crash restarting
await ls "$m"
exec 3>&-
umount "$m"
gone "$m"
await stopped
# Without the node, nothing can be committed before the crash. The writer makes no other call, because a close would wait.
mount "$m"
mkfifo pipe
exec 3<>pipe
dd if=pipe of="$m/written" bs=4 conv=notrunc &
writer=$!
has_written() { grep -x "pos:.$1" /proc/$writer/fdinfo/1; }
echo one >&3
await has_written 4
pkill -STOP -x quorumfs-node
echo two >&3
await has_written 8
stays_dead 'uncommitted writes'
fails 'no leader' mount -o mount-timeout=1 "$m"
await_failure 'not connected' ls "$m"
