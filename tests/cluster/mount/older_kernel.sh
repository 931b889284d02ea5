#!/bin/bash
# The first process of a User-Mode Linux in plain_sync.rs. Each round writes 20 files, syncs, and kills the mount.
export PATH=$PROGRAMS:/usr/sbin:/usr/bin:/sbin:/bin QUORUMFS_NTP=none HOME=/run
mount -t proc proc /proc
mount -t sysfs sys /sys
mount -t tmpfs -o size=8g run /run
mount -t tmpfs state /var/lib
for module in fs/fuse/fuse drivers/block/loop; do busybox insmod "/usr/lib/uml/modules/$(uname -r)/kernel/$module.ko"; done
ip link set lo up
mkdir -p /run/observer /run/mount
quorumfs-node --slot 1 --members 127.0.0.1:3030 --http 127.0.0.1:8081 --data /run/data --open >/run/node.log 2>&1 &
quorumfs-mount 127.0.0.1:3030 /run/observer --log-file /run/observer.log -o mount-timeout=60,nosync-listener || busybox poweroff -f

outlast_stopped_listener() {
  kill -STOP "$(busybox pidof quorumfs-sync)"
  until grep -q 'listener has ended' /run/mount.log; do sync; done
  until getfattr --absolute-names -n system.quorumfs.sync_listener /run/mount | grep -q '"on"'; do sleep 0.1; done
}

# Runs the round $1: the command $2 before the files are written, and $3… after.
round() {
  quorumfs-mount -f 127.0.0.1:3030 /run/mount >/run/mount.log 2>&1 &
  local id=$! number
  until mountpoint -q /run/mount; do sleep 0.1; done
  $2
  mkdir "/run/mount/$1"
  cd "/run/mount/$1" || return
  # These make the mount defer its changes in the directory.
  for number in 1 2 3; do echo >".first$number" && sync .; done
  for number in {1..20}; do echo page >"$number"; done
  "${@:3}"
  kill -9 $id
  cd / || return
  wait $id
  umount -l -i /run/mount
  echo "result $1: $(cat "/run/observer/$1"/* | grep -c page)"
  cat /run/mount.log
}

round sync true sync
round again sync sync
round syncfs true sync -f .
round stopped outlast_stopped_listener sync
busybox poweroff -f
