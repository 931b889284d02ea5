# shellcheck shell=bash
# The script of the test of this name in restarts.rs. `run_isolated` supplies its variables and functions.
set -e
: "${sample:?}"

scripts/cluster.sh up --nodes 1
echo text >"$sample/file"
sync "$sample/file"
m=/run/joined
join
grep " $m fuse.quorumfs rw,nosuid,nodev" /proc/mounts
fails 'with nosuid' quorumfs join --suid $m <token
quorumfs join --suid --dev /run/trusted <token
grep " /run/trusted fuse.quorumfs rw,relatime" /proc/mounts
umount $m /run/trusted
fails 'not permitted' touch $m/early
scripts/cluster.sh kill 1
fails 'no leader' mount -o mount-timeout=1 $m
gone $m
# The line of an earlier release.
sed -i "\,$m, s/mount-timeout=none/mount-timeout=80/" /etc/fstab
mount -o timeout=1 /run/trusted &
mount $m
wait $!
stat $m
stat -f $m
mkdir bound
mount --bind $m bound
user grep text bound/file &
reader=$!
mkdir $m/late &
writer=$!
fails Input/output ls /run/trusted
umount /run/trusted
gone /run/trusted
timeout 0.5 ls $m || [ $? = 124 ]
scripts/cluster.sh start 1
wait $reader
wait $writer
test -d "$sample/late"
