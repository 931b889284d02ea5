# shellcheck shell=bash
# The script of the test of this name in mounting.rs. `run_isolated` supplies its variables and functions.
set -e
: "${m:?}" "${nodes:?}" "${sample:?}"

user scripts/cluster.sh up --nodes 1
user sh -c "echo hello >$sample/file"
fails 'another user' scripts/cluster.sh down
echo "$nodes $m quorumfs user,noauto 0 0" >/etc/fstab
user mount "$m"
grep "^$nodes $m fuse.quorumfs rw,nosuid,nodev,noexec" /proc/mounts
[ "$(user cat "$m/file")" = hello ]
fails denied cat "$m/file"
quorumfs-mount -o remount,ro,suid,dev "$nodes" "$m"
grep " $m fuse.quorumfs ro,nosuid,nodev,noexec" /proc/mounts
fails 'in use' user sh -c "cd $m; umount $m"
user umount "$m"
gone "$m"
# Root can unmount it too, as at shutdown.
user mount "$m"
[ -z "$(umount "$m" 2>&1)" ]
gone "$m"
stopped() { ! process; }
await stopped
# A new mount replaces that of a killed process, and unmounts itself on SIGTERM.
user quorumfs-mount "$nodes" "$m"
kill -9 "$(process)"
await stopped
user quorumfs-mount -o ro "$nodes" "$m"
fails Read-only user touch "$m/file"
kill "$(process)"
await gone "$m"
fails 'write access' user quorumfs-mount "$nodes" /run/sbin
fails user_allow_other user quorumfs-mount -o allow_other "$nodes" "$m"
echo user_allow_other >/etc/fuse.conf
user quorumfs-mount -o allow_other "$nodes" "$m"
# A filesystem that is in use cannot be claimed.
chown 0 "$m"
user umount "$m"
user quorumfs-mount -o claim-root "$nodes" "$m"
[ "$(user stat -c %u "$m")" = 0 ]
user umount "$m"
user scripts/cluster.sh down
[ ! -e "$QUORUMFS_STATE" ]
