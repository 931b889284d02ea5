//! Remounting, and mounting without root, through the real mount(8), umount(8) and fusermount3.
//!
//! Each script runs in private mount, PID and network namespaces, with its own fstab, FUSE device node and
//! sample cluster.

use quorumfs_tests::environment::{binary, workspace_directory};
use quorumfs_tests::shell::FAILS;
use quorumfs_tests::{Sandbox, shell};

const SETUP: &str = r#"
# This namespace's copies of other tests' mounts would keep those mounts alive.
umount -a -l -i -c -t fuse.quorumfs 2>/dev/null || true
ip link set lo up
mount -n -t tmpfs -o mode=755 none /run; cd /run
mkdir bin scripts sbin home
mount --bind "$1" bin; mount --bind "$2" scripts; mount --bind "$3" home
mkdir home/m; chown -R 65534:65534 home
for name in mount.quorumfs mount.fuse.quorumfs umount.fuse.quorumfs; do ln -s /run/bin/quorumfs-mount sbin/$name; done
mount -t overlay -o lowerdir=/run/sbin:/sbin/ none /sbin/
mknod -m 666 fuse c 10 229; touch fstab fuse.conf
mount --bind fuse /dev/fuse; mount --bind fstab /etc/fstab; mount --bind fuse.conf /etc/fuse.conf
export PATH=/run/bin:/usr/sbin:/usr/bin:/sbin:/bin QUORUMFS_BIN_DIR=/run/bin QUORUMFS_STATE=/run/home/state
user() { setpriv --reuid 65534 --regid 65534 --clear-groups "$@"; }
gone() { ! grep -q " $1 " /proc/mounts; }
await() { for _ in $(seq 600); do if "$@"; then return; fi; sleep 0.1; done; echo "timed out: $*" >&2; exit 1; }
await_failure() { attempt() { (fails "$@"); }; await attempt "$@"; }
process() { pgrep -o -f "mount.* $m( |\$)"; }
m=/run/home/m sample=/run/home/state/mnt nodes=127.0.0.1:3030,localhost:3030
"#;

pub(crate) fn run_isolated(name: &str, script: &str) {
    let sandbox = Sandbox::light(name);
    let file = sandbox.path("script");
    std::fs::write(&file, [FAILS, SETUP, script].join("\n")).expect("write the script");
    shell(&format!(
        "unshare --mount --net --pid --kill-child --mount-proc bash -ex '{}' '{}' '{}' '{}' 2>&1",
        file.display(),
        binary("quorumfs-mount").with_file_name("").display(),
        workspace_directory().join("scripts").display(),
        sandbox.make_directory("home").display(),
    ));
}

#[test]
fn umount_needs_no_cluster_if_nothing_is_pending() {
    let script = r#"
        scripts/cluster.sh up --nodes 1
        mount -t quorumfs -o restart=never $nodes $m
        mount -i -o remount,bind,nosymfollow $m
        exec 3<$m
        umount -r $m
        grep " $m fuse.quorumfs ro,.*nosymfollow" /proc/mounts
        exec 3<&-
        kill -9 $(process)
        await_failure 'not connected' ls $m
        umount $m
        gone $m
        quorumfs --node 127.0.0.1:8081 snapshot create nightly
        mount -t quorumfs -o snapshot=nightly $nodes $m
        rmdir $sample/.snapshots/nightly
        await_failure Stale ls $m
        umount $m
        gone $m
        echo text >$sample/file
        mount -t quorumfs $nodes $m
        cat $m/file
        scripts/cluster.sh kill 1
        timeout 30 umount $m
        gone $m
    "#;
    run_isolated("umount-idle", script);
}

#[test]
fn strictatime_records_every_read() {
    let script = r#"
        scripts/cluster.sh up --nodes 1
        mount -t quorumfs -o strictatime $nodes $m
        echo text >$m/file
        atime_after_read() { cat $m/file >/dev/null; stat -c %x $m/file; }
        [ "$(atime_after_read)" != "$(atime_after_read)" ]
        mount -o remount,relatime,nostrictatime $m
        is_relative() { [ "$(atime_after_read)" = "$(atime_after_read)" ]; }
        await is_relative
    "#;
    run_isolated("strictatime", script);
}

#[test]
fn a_remount_switches_between_read_only_and_writable_and_commits_first() {
    let script =
        include_str!("mounting/a_remount_switches_between_read_only_and_writable_and_commits_first.sh");
    run_isolated("remount", script);
}

#[test]
fn ro_and_noatime_reach_the_filesystem() {
    let script = r#"
        scripts/cluster.sh up --nodes 1
        atime_after_read() {
            file=$RANDOM$RANDOM; echo text >$sample/$file; touch -a -d @1000 $sample/$file
            cat $m/$file >/dev/null; stat --cached=never -c %X $m/$file
        }
        keeps() { [ "$(atime_after_read)" = 1000 ]; }
        updates() { [ "$(atime_after_read)" -gt 1000 ]; }
        mount -t quorumfs $nodes $m; updates; umount $m
        mount -t quorumfs -o noatime $nodes $m; keeps; umount $m
        mount -t quorumfs -o ro $nodes $m; keeps
        mount -o remount,rw $m; await updates
        mount -o remount,ro $m; await keeps
    "#;
    run_isolated("remount-atime", script);
}

#[test]
fn an_ordinary_user_mounts_and_unmounts() {
    let script = include_str!("mounting/an_ordinary_user_mounts_and_unmounts.sh");
    run_isolated("unprivileged", script);
}

#[test]
fn doctor_says_whether_the_user_can_mount() {
    let script = r#"
        doctor="/run/bin/quorumfs doctor --config /run/none"
        $doctor | grep 'can mount directly'
        user $doctor | grep 'can mount through fusermount3'
        user --no-new-privs $doctor | grep 'cannot mount.*CAP_SYS_ADMIN'
        user env PATH=/run/bin $doctor | grep 'cannot mount.*install the fuse3'
        chmod 600 /run/fuse
        user $doctor | grep 'cannot mount.*no access'
        fails 'no access' user scripts/cluster.sh up
    "#;
    run_isolated("doctor-fuse", script);
}

#[test]
fn only_a_successful_writable_mount_claims_the_root() {
    let script = r#"
        scripts/cluster.sh up --nodes 1
        fails 'write access' user quorumfs-mount -o claim-root $nodes /run/sbin
        user quorumfs-mount -o claim-root,ro $nodes $m
        [ "$(user stat -c %u $m)" = 0 ]; user umount $m
        user quorumfs-mount -o claim-root $nodes $m
        user touch $m/file
    "#;
    run_isolated("claim-root", script);
}
