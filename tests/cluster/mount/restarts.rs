//! A mount comes back by itself, after a crash or when its cluster appears late, and never exposes the
//! directory below it.

use crate::mount::mounting::run_isolated;

/// `crash` kills the mount process, and waits until the guard has logged its argument. `join` uses a private
/// /etc and /var/lib.
const HELPERS: &str = r#"
crash() { : >log; kill -9 $(process); await grep -e "$1" log; }
stopped() { ! process; }
join() {
    mkdir etc etc.work; mount -t overlay -o lowerdir=/etc,upperdir=etc,workdir=etc.work none /etc
    mount -t tmpfs none /var/lib; rm -rf /etc/quorumfs; : >/etc/fstab
    quorumfs --node 127.0.0.1:8081 token create desk --mount "$@" | grep ^qfs >token
    quorumfs join $m <token
}
"#;

fn run(name: &str, script: &str) {
    run_isolated(name, &[HELPERS, script].concat());
}

#[test]
fn clean_crash_restarts() {
    let script = include_str!("restarts/clean_crash_restarts.sh");
    run("restart", script);
}

#[test]
fn lossy_crash_keeps_failing() {
    let script = include_str!("restarts/lossy_crash_keeps_failing.sh");
    run("no-restart", script);
}

#[test]
fn joined_client_waits_for_cluster() {
    let script = include_str!("restarts/joined_client_waits_for_cluster.sh");
    run("late-cluster", script);
}

#[test]
fn client_remembers_other_nodes() {
    let script = r#"
        scripts/cluster.sh up
        m=/run/joined; join --scope read
        grep " $m fuse.quorumfs ro," /proc/mounts
        umount $m; await stopped; rm -r /var/lib/quorumfs-mount
        mount -t quorumfs -o token-file=/run/token 127.0.0.1:3030 $m
        is_stored() { grep :3031 /var/lib/quorumfs-mount/*.addresses | grep :3032; }; await is_stored
        [ $(stat -c %a /var/lib/quorumfs-mount) = 700 ]
        umount $m; scripts/cluster.sh kill 1
        mount -t quorumfs -o token-file=/run/token 127.0.0.1:3030 $m; ls $m
    "#;
    run("remembered-nodes", script);
}

#[test]
fn unwritable_output_fails() {
    let script = r#"
        fails 'No space' sh -c 'quorumfs-node --version >/dev/full'
        fails 'No space' sh -c 'quorumfs-mount --version >/dev/full'
        fails 'No space' sh -c '/sbin/umount.fuse.quorumfs --help >/dev/full'
    "#;
    run("mount-output", script);
}

#[test]
fn abort_keeps_directory_hidden() {
    let script = r#"
        scripts/cluster.sh up --nodes 1
        mount -t quorumfs -o log-file=/run/log $nodes $m
        echo text >$m/file
        mkdir control; mount -t fusectl none control
        echo 1 >control/$(stat -c %Ld $m)/abort
        await stopped; grep 'mount it again' log
        fails 'not connected' touch $m/stray
        mount -t quorumfs $nodes $m
        grep text $m/file
        umount $m; gone $m
    "#;
    run("abort", script);
}
