//! Drives the volume plugin on two machines, with Podman and with requests as Docker sends them.
//! `tests/systemd/containers.py` runs real containers.

use std::time::Duration;

use quorumfs_tests::Sandbox;
use quorumfs_tests::environment::{
    HANG, binary, earlier_binary, tool, wait_until, wait_within, workspace_directory,
};
use quorumfs_tests::machines::{Machine, machines};
use quorumfs_tests::shell::FAILS;

use crate::compatibility::upgrades::PREVIOUS;
use crate::manual::examples::volume_example;

/// Keeps Podman and the plugin away from the directories of the real machine.
const ISOLATE: &str = r#"
mount -t tmpfs run /run
for top in etc var; do
    mkdir /run/$top /run/$top-work
    mount -t overlay -o lowerdir=/$top,upperdir=/run/$top,workdir=/run/$top-work overlay /$top
done
mount -t tmpfs lib /var/lib
mkdir -p /etc/containers/containers.conf.d
printf '[engine]\nlock_type="file"\ncgroup_manager="cgroupfs"\nevents_logger="none"\n' >/etc/containers/containers.conf
printf '[storage]\ndriver="vfs"\nrunroot="/run/containers"\ngraphroot="/var/lib/containers"\n' >/etc/containers/storage.conf
"#;

const ENVIRONMENT: &str = "QUORUMFS_NODE=10.99.0.1:8081 QUORUMFS_TOKEN_FILE=../../a/home/node/admin-token";

/// Defines `call METHOD VOLUME [USER [OPTIONS]]`.
pub(super) const CALL: &str = r#"call() {
    curl -sS --fail-with-body --noproxy '*' --unix-socket /run/docker/plugins/quorumfs.sock "http://plugin/VolumeDriver.$1" \
        -d "{\"Name\": \"$2\", \"ID\": \"$3\", \"Opts\": {$4}}"
}"#;

#[track_caller]
fn run(machine: &Machine, script: &str) -> String {
    machine.run_checked(&format!(
        "export {ENVIRONMENT}; data=/run/quorumfs-volumes/data/mount\n{FAILS}\n{CALL}\n{script}"
    ))
}

fn start_node(sandbox: &Sandbox, machine: &Machine) {
    start_node_of(sandbox, machine, "quorumfs-node");
}

fn start_node_of(sandbox: &Sandbox, machine: &Machine, program: &str) {
    machine.start(
        sandbox,
        "node",
        &format!("env QUORUMFS_NTP=none sh -c 'echo $$ >node.pid; exec {program} --slot 1 --members 10.99.0.1:3030 --http 10.99.0.1:8081 --data node --insecure-plaintext'"),
    );
    wait_until("the node creates mount tokens", HANG, || {
        machine
            .run(&format!("{ENVIRONMENT} quorumfs token create probe --mount"))
            .status
            .success()
            .then_some(())
    });
}

fn start_plugin(sandbox: &Sandbox, machine: &Machine) {
    start_plugin_of(sandbox, machine, "quorumfs");
}

fn start_plugin_of(sandbox: &Sandbox, machine: &Machine, program: &str) {
    let command = format!("env {ENVIRONMENT} sh -c 'echo $$ >plugin.pid; exec {program} volume-plugin'");
    machine.start(sandbox, "plugin", &command);
    wait_until("the plugin lists volumes", HANG, || {
        machine
            .run(&format!("{CALL}; call List"))
            .status
            .success()
            .then_some(())
    });
}

/// Starts machines that each run the plugin. The first also runs the node.
fn start_workers<const N: usize>(sandbox: &Sandbox, names: [&str; N]) -> [Machine; N] {
    let program = binary("quorumfs");
    let workers = machines(sandbox, program.parent().expect("a directory"), names);
    start_node(sandbox, &workers[0]);
    for worker in &workers {
        worker.run_checked(ISOLATE);
        start_plugin(sandbox, worker);
    }
    workers
}

#[test]
fn a_volume_is_shared_by_two_machines_and_outlives_the_plugin() {
    if tool("podman").is_none() {
        return;
    }
    let sandbox = Sandbox::light("volumes");
    let program = binary("quorumfs");
    let [a, b] = &machines(&sandbox, program.parent().expect("a directory"), ["a", "b"]);
    start_node(&sandbox, a);
    let settings = workspace_directory().join("node/package/cli/podman.conf");
    for machine in [a, b] {
        machine.run_checked(&format!(
            "{ISOLATE} cp '{}' /etc/containers/containers.conf.d",
            settings.display()
        ));
        start_plugin(&sandbox, machine);
    }

    run(a, &volume_example());
    run(
        a,
        r#"quorumfs --json quota get volumes/data | grep '"bytes":10000000000,'
        fails 'unknown volume option' podman volume create --driver quorumfs -o colour=red other
        fails 'other limits' call Create data '' '"size": "1G"'
        fails 'with uid=0' call Create data '' '"uid": "7"'
        fails 'quorumfs volume access data shared' call Create data '' '"access": "shared"'
        call Create data '' '"access": "single", "size": "10G", "mode": "755"'
        quorumfs volume access data shared
        fails 'no such volume' call Mount other one
        fails 'another volume plugin' quorumfs volume-plugin
        podman volume mount data
        echo first >$data/file
        quorumfs snapshot create early
        podman volume unmount data
        test -z "$(ls /run/quorumfs-volumes)""#,
    );

    // Both the mount and its two users survive the plugin.
    run(
        b,
        "is_pinned() { quorumfs token list | grep 'volume on b for later'; }
        fails 'already exists with access=shared' podman volume create --driver quorumfs -o access=single data
        podman volume reload | grep data; podman volume ls; if is_pinned; then false; fi
        podman volume inspect data; is_pinned
        call Mount data one; call Mount data two
        grep first $data/file; test ! -e $data/.snapshots
        exec 3>>$data/file
        kill -9 $(cat plugin.pid); flock /run/quorumfs-volumes true
        echo second >&3",
    );
    start_plugin(&sandbox, b);
    run(
        b,
        "mkdir container; mount --bind $data container; call Unmount data one; call Unmount data one
        fails 'in use on this machine' call Remove data; umount container",
    );
    run(a, "fails 'in use on b' call Remove data");

    // The next user replaces a mount that has failed.
    run(
        b,
        "sync $data
        quorumfs token revoke $(quorumfs token list | awk '/volume on b/ {print $1}')
        while stat -f $data; do sleep 0.1; done
        call Mount data three; call Unmount data three
        echo third >>$data/file
        call Unmount data two; test ! -e $data",
    );
    assert_eq!(run(a, "quorumfs get volumes/data/file"), "first\nsecond\nthird\n");
    assert_eq!(
        run(a, "quorumfs token list | grep 'volume on' | grep -vc later"),
        "2\n"
    );

    // Only the last machine that has used a volume deletes it.
    run(
        b,
        "fails 'kept for a.* /volumes/data' podman volume rm data; quorumfs get volumes/data/file
        quorumfs put plugin.pid volumes/older/file; fails 'files are kept' call Remove older; quorumfs rm -r volumes/older",
    );
    run(a, "podman volume rm data");
    run(b, "call Remove data");
    assert_eq!(
        run(a, "quorumfs ls; quorumfs token list | sed -n '/volume on/p'"),
        "csi/\ncsi/attachments/\nvolumes/\nvolumes/.single/\n"
    );
}

#[test]
fn volumes_exist_during_an_outage() {
    let sandbox = Sandbox::light("volumes-outage");
    let program = binary("quorumfs");
    let [a] = &machines(&sandbox, program.parent().expect("a directory"), ["a"]);
    start_node(&sandbox, a);
    a.run_checked(ISOLATE);
    run(a, "quorumfs put node.pid volumes/foreign/file");
    start_plugin(&sandbox, a);
    run(
        a,
        "call Create data; call Create removed; call Remove removed
        status=0; quorumfs volume-plugin || status=$?; test $status = 1
        kill -STOP $(cat node.pid); call Get data",
    );

    // After a reboot, even the disk with the token is missing.
    a.kill("quorumfs-node");
    run(
        a,
        "kill -9 $(cat plugin.pid); flock /run/quorumfs-volumes true; rm -r /run/quorumfs-volumes /run/docker node/admin-token",
    );
    start_plugin(&sandbox, a);
    run(
        a,
        "call Get data; call Get foreign; call Path data; fails admin-token call Get removed; fails admin-token call Mount foreign
        fails 'starts once it is back' call Mount data one; grep data /var/lib/quorumfs-volumes/.deferred/.known.json
        call Unmount data one; test ! -e $data",
    );
    assert_eq!(
        run(a, "call List | grep -oE 'data|foreign|removed'"),
        "data\nforeign\n"
    );
}

#[test]
fn single_volume_has_one_worker() {
    let sandbox = Sandbox::light("volumes-single");
    let [a, b] = &start_workers(&sandbox, ["a", "b"]);
    run(
        a,
        r#"call Create data '' '"uid": "7", "mode": "750"'
        call Mount data one; test $(stat -c %u:%a $data) = 7:750; call Unmount data one"#,
    );
    run(b, r#"call Mount data one; call Get data | grep '"holder":"b"'"#);
    run(
        a,
        r#"fails 'held by b' call Mount data one
        $({ call Mount data one || true; } | cut -s -d '`' -f 2); call Mount data one"#,
    );
    run(
        b,
        "if echo late >$data/late && sync $data/late; then false; fi; fails 'held by a' call Mount data two",
    );
    // The option follows a rename.
    run(
        a,
        r#"test ! -e $data/late
        curl -sSf --noproxy '*' -X MOVE -H "Authorization: Bearer $(cat $QUORUMFS_TOKEN_FILE)" -H 'Destination: /dav/volumes/db/' \
            http://$QUORUMFS_NODE/dav/volumes/data/"#,
    );
    run(b, "fails 'held by a' call Mount db one");

    // A holder that is still running does not take the volume back by itself.
    run(a, r#"call Create moved '' '"access": "single"'"#);
    run(
        a,
        "call Mount moved one
        quorumfs token revoke $(quorumfs token list | awk '/volumes\\/moved/ && /for CSI/ {print $1}')
        while stat -f /run/quorumfs-volumes/moved/mount; do sleep 0.1; done
        fails 'was revoked' call Mount moved two",
    );
    run(b, "call Mount moved one");

    // Asking for a volume protects it, but does not permit deleting it.
    run(a, "call Create asked");
    run(b, "call Get asked");
    run(a, "fails 'kept for b' call Remove asked");
    run(
        b,
        "fails 'files are kept' call Remove asked
        kill $(cat plugin.pid); flock /run/quorumfs-volumes true; test ! -e /run/docker/plugins/quorumfs.sock",
    );
    run(a, "call Remove asked");
}

/// Checks that each of two workers excludes the other, and that at most one wins when they start together.
fn assert_exclusion(a: &Machine, b: &Machine) {
    run(a, "call Create data");
    for (holder, other) in [(a, b), (b, a)] {
        run(holder, "call Mount data one");
        run(
            other,
            "fails 'held by' call Mount data one
            $({ call Mount data one || true; } | cut -s -d '`' -f 2); call Mount data one",
        );
        run(
            holder,
            "if echo late >$data/late && sync $data/late; then false; fi
            fails 'held by' call Mount data two; call Unmount data one",
        );
        run(other, "test ! -e $data/late; call Unmount data one");
        wait_until("the volume is released", HANG, || {
            (!run(a, "quorumfs token list").contains("for CSI")).then_some(())
        });
    }
    for name in ["first", "second", "third"] {
        run(a, &format!("call Create {name}"));
        let start = format!("{CALL}; call Mount {name} one");
        let have_started = std::thread::scope(|scope| {
            let starts = [a, b].map(|worker| scope.spawn(|| worker.run(&start).status.success()));
            starts.map(|start| start.join().expect("the start ends"))
        });
        assert_ne!(have_started, [true, true], "{name}");
    }
}

#[test]
fn exclusion_works_with_worker_of_previous_release() {
    let sandbox = Sandbox::light("volumes-releases");
    let [a, b] = &start_workers(&sandbox, ["a", "b"]);
    run(b, "kill -9 $(cat plugin.pid); flock /run/quorumfs-volumes true");
    start_plugin_of(
        &sandbox,
        b,
        &earlier_binary(PREVIOUS, "quorumfs").display().to_string(),
    );
    assert_exclusion(a, b);
}

#[test]
fn exclusion_works_with_node_of_previous_release() {
    let sandbox = Sandbox::light("volumes-old-node");
    let program = binary("quorumfs");
    let [a, b] = &machines(&sandbox, program.parent().expect("a directory"), ["a", "b"]);
    start_node_of(
        &sandbox,
        a,
        &earlier_binary(PREVIOUS, "quorumfs-node").display().to_string(),
    );
    for worker in [a, b] {
        worker.run_checked(ISOLATE);
        start_plugin(&sandbox, worker);
    }
    assert_exclusion(a, b);
}

#[test]
fn access_is_decided_and_changed() {
    let sandbox = Sandbox::light("volumes-access");
    let [a, b] = &start_workers(&sandbox, ["a", "b"]);
    // A restored copy has neither marks nor tokens.
    run(a, "quorumfs put node.pid /volumes/data/file; call Mount data one");
    run(
        b,
        r#"call Get data | grep '"access":"single"'; fails 'held by a' call Mount data one
        $({ call Mount data one || true; } | cut -s -d '`' -f 4); call Mount data one"#,
    );
    run(
        a,
        "touch $data/kept; sync $data; fails 'in use on b' quorumfs volume access data single
        fails 'no such volume' quorumfs volume access other single; call Unmount data one",
    );

    // Only its one user decides about an older volume, and it keeps its mount.
    let unmark = "quorumfs rm -r /csi/attachments
        quorumfs token revoke $(quorumfs token list | awk '/volume on a/ {print $1}')";
    run(a, unmark);
    run(a, "fails 'held by b' call Mount data one");
    run(b, "kill -9 $(cat plugin.pid); flock /run/quorumfs-volumes true");
    start_plugin(&sandbox, b);
    wait_until("the volume is marked", HANG, || {
        let marks = b.run(&format!("{ENVIRONMENT} quorumfs ls | grep /.single/data/"));
        marks.status.success().then_some(())
    });
    run(b, "touch $data/upgraded; sync $data");
    run(
        a,
        "$({ call Mount data one || true; } | cut -s -d '`' -f 2); call Mount data one",
    );
    run(b, "if echo late >$data/late && sync $data/late; then false; fi");
    run(a, "test -e $data/upgraded; test ! -e $data/late");

    let name = "n".repeat(255);
    run(
        a,
        &format!("call Create {name}; call Mount {name} one; call Unmount {name} one; call Remove {name}"),
    );
}

#[test]
fn single_volume_starts_on_full_disks() {
    let sandbox = Sandbox::heavy("volumes-full");
    let program = binary("quorumfs");
    let [a, b] = &machines(&sandbox, program.parent().expect("a directory"), ["a", "b"]);
    a.run_checked("mkdir node; mount -t tmpfs -o size=200m,mode=700 none node");
    start_node(&sandbox, a);
    // The other machine does not see this mount.
    a.run_checked("cp node/admin-token token");
    b.run_checked("cp ../../a/home/token ../../a/home/node/admin-token");
    for worker in [a, b] {
        worker.run_checked(ISOLATE);
        start_plugin(&sandbox, worker);
    }
    run(
        a,
        "call Create data; call Mount data one; quorumfs put node.pid /volumes/restored/file
        fails 'No space' dd if=/dev/urandom of=$data/large bs=1M conv=fsync
        call Unmount data one; test ! -e $data
        head -c 8M /dev/zero >node/ballast; while call Create probe$((++count)); do sleep 0.1; done",
    );
    run(b, "call Mount data one; call Mount restored one");
    run(
        a,
        "fails 'held by b' call Mount data one; fails 'held by b' call Mount restored one",
    );
    run(b, "rm $data/large");
}

#[test]
fn volume_stopped_in_outage_is_released() {
    /// Less than the minute for which the cluster keeps the session of the ended mount.
    const LIMIT: Duration = Duration::from_secs(50);
    let sandbox = Sandbox::light("volumes-released");
    let [a, b] = &start_workers(&sandbox, ["a", "b"]);
    // `busy` has left the state directory too, but its mount still serves a container.
    run(
        a,
        r#"for name in data busy; do call Create $name '' '"access": "single"'; call Mount $name one; done
        mkdir /run/container; mount --bind /run/quorumfs-volumes/busy/mount /run/container
        umount --internal-only --lazy /run/quorumfs-volumes/busy/mount"#,
    );
    a.kill("quorumfs-node");
    run(a, "call Unmount data one; test ! -e $data");
    wait_until("the mount gives up closing its session", HANG, || {
        (!a.run("pgrep -f 'tokens/dat[a]'").status.success()).then_some(())
    });
    start_node(&sandbox, a);
    wait_within("the other worker gets the volume", LIMIT, || {
        let start = b.run(&format!("{CALL}; call Mount data one"));
        start.status.success().then_some(())
    });
    run(b, "fails 'held by a' call Mount busy one");
    run(a, "echo kept >/run/container/file; sync /run/container/file");
}

#[test]
fn restarted_container_stays_fenced() {
    let sandbox = Sandbox::light("volumes-fenced");
    let [a] = &start_workers(&sandbox, ["a"]);
    run(
        a,
        "call Create data; call Mount data one
        quorumfs mounts fence $(quorumfs mounts | awk '/volume on a/ {print $1}')
        while stat -f $data; do sleep 0.1; done
        call Unmount data one; fails 'has fenced' call Mount data two
        rm /var/lib/quorumfs-volumes/.identities/data
        call Mount data two; touch $data/file; call Unmount data two",
    );
}

#[test]
fn missed_volume_is_reported() {
    let sandbox = Sandbox::light("volumes-missed");
    let program = binary("quorumfs");
    let [a] = &machines(&sandbox, program.parent().expect("a directory"), ["a"]);
    start_node(&sandbox, a);
    a.run_checked(ISOLATE);
    run(
        a,
        "quorumfs put node.pid volumes/unseen/file; mv node/admin-token node/hidden",
    );
    let command = format!("env {ENVIRONMENT} sh -c 'exec quorumfs volume-plugin 2>plugin.log'");
    a.start(&sandbox, "plugin", &command);
    wait_until("the plugin listens", HANG, || {
        a.run("grep serving plugin.log").status.success().then_some(())
    });
    run(
        a,
        "fails admin-token call Get unseen; fails admin-token call Get local; mv node/hidden node/admin-token; call List",
    );
    let warning = run(a, "grep 'during an outage' plugin.log");
    assert!(
        warning.contains("volume unseen") && !warning.contains("volume local was"),
        "{warning}"
    );
}

#[test]
fn volumes_follow_their_directories() {
    let sandbox = Sandbox::light("volumes-renamed");
    let [a, b] = &start_workers(&sandbox, ["a", "b"]);
    run(
        b,
        "call Create data; call Mount data one; echo kept >$data/file; sync $data/file",
    );
    run(
        a,
        r#"curl -sSf --noproxy '*' -X MOVE -H "Authorization: Bearer $(cat $QUORUMFS_TOKEN_FILE)" -H 'Destination: /dav/volumes/db/' \
            http://$QUORUMFS_NODE/dav/volumes/data/
        call Create db; fails 'in use on b' call Remove db
        call Create data; call Remove data; call Create data"#,
    );
    run(
        b,
        "fails 'is now /volumes/db' call Mount data two; grep kept $data/file
        call Unmount data one; call Mount data two; test ! -e $data/file",
    );
    // The tokens and mounts of a deleted volume have nothing to do with its successor.
    run(
        a,
        "quorumfs rm -r volumes/data; quorumfs put node.pid volumes/data/new; fails 'has no token' call Remove data",
    );
    run(b, "call Mount data three; test -e $data/new");
}

#[test]
fn the_plugin_outlives_its_configured_address() {
    let sandbox = Sandbox::light("volumes-members");
    let program = binary("quorumfs");
    let [a] = &machines(&sandbox, program.parent().expect("a directory"), ["a"]);
    start_node(&sandbox, a);
    a.run_checked(&format!(
        "{ISOLATE} echo '10.99.0.1 first' >/run/hosts; mount --bind /run/hosts /etc/hosts"
    ));
    let command = format!(
        "env {ENVIRONMENT} NO_PROXY='*' sh -c 'echo $$ >plugin.pid; exec quorumfs --node first:8081 volume-plugin'"
    );
    let wait_for = |script: &str| wait_until(script, HANG, || a.run(script).status.success().then_some(()));
    a.start(&sandbox, "plugin", &command);
    wait_for("ls /var/lib/quorumfs-volumes/.known.json");
    a.run_checked(
        "kill -9 $(cat plugin.pid); flock /run/quorumfs-volumes true; echo '127.0.0.9 first' >/run/hosts",
    );
    a.start(&sandbox, "plugin", &command);
    wait_for(&format!("{CALL}; call Create data"));
}

#[test]
fn bound_volume_keeps_its_one_mount() {
    let sandbox = Sandbox::light("volumes-bound");
    let [a] = &start_workers(&sandbox, ["a"]);
    run(
        a,
        r#"mkdir jail; jail='import os, sys, time; home = os.open(".", 0); os.chroot("jail"); os.mkdir(sys.argv[1], dir_fd=home); time.sleep(999)'
        contain() { mkdir $1; unshare -m sh -ec "mount --rbind $2 $1; exec python3 -c '$jail' $1.ready" >/dev/null 2>&1 &
            until test -e $1.ready; do sleep 0.05; done; }
        call Create data; call Mount data one; device=$(stat -c %d $data)
        contain monitor /run/quorumfs-volumes; contain app $data; app=$!
        # This is what `docker cp` sends.
        call Mount data one; call Unmount data one; call Mount data two; test $(stat -c %d $data) = $device
        umount -i $data; fails 'earlier mount is still in use' call Mount data three
        kill $app; wait $app || true; call Mount data three
        contain second-monitor /run/quorumfs-volumes; call Unmount data three; test ! -e $data"#,
    );
}
