//! `quorumfs init`, `invite` and `join` on four machines without systemd. Each has its own /etc, /run,
//! /var/lib and /var/log.

use std::path::Path;

use quorumfs_runtime::invitation::Invitation;
use quorumfs_tests::Sandbox;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::machines::{Machine, machines};
use quorumfs_tests::shell::FAILS;

use crate::manual::examples::{laptop_example, programs, setup_example};

/// Does what the packages do, and maps the host name to 127.0.1.1 as Debian's installer does. The binaries
/// are mounted where the user quorumfs can reach them.
pub const INSTALL: &str = r#"
mount -t tmpfs -o mode=755 run /run
mount -t tmpfs log /var/log
mkdir /run/bin
mount --bind "$(dirname "$(command -v quorumfs)")" /run/bin
sed "s/.* $(hostname)$/127.0.1.1 $(hostname)/" /etc/hosts >hosts
for name in etc sbin; do
  mkdir /run/$name /run/$name.work
  mount -t overlay -o lowerdir=/$name/,upperdir=/run/$name,workdir=/run/$name.work overlay /$name/
done
rm -rf /etc/hosts /etc/fstab /etc/quorumfs
cp hosts /etc/hosts
echo '# no filesystems' >/etc/fstab
mkdir /etc/quorumfs
echo 'ntp = "none"' | tee node.toml >/etc/quorumfs/node.toml
getent passwd quorumfs || useradd --system quorumfs
ln -sf /run/bin/quorumfs-mount /sbin/mount.quorumfs
"#;

/// Checks that an attempt has left nothing behind, except the key with which it has used its invitation.
const IS_UNTOUCHED: &str = r#"cmp node.toml /etc/quorumfs/node.toml
test "$(find /etc/quorumfs /var/lib -type f ! -path '*/invitations/*' ! -name machine-key)" = /etc/quorumfs/node.toml"#;

#[track_caller]
pub fn run(machine: &Machine, script: &str) -> String {
    machine.run_checked(&format!("PATH=/run/bin:$PATH\n{FAILS}\n{script}"))
}

#[test]
fn join_refuses_other_spelling_of_zone() {
    let sandbox = Sandbox::light("setup-zone");
    let [a, b] = &machines(&sandbox, &programs(), ["a", "b"]);
    a.run_checked(INSTALL);
    b.run_checked(INSTALL);
    run(a, "quorumfs init a --zone attic");
    wait_for("the zone is in effect", HANG, || {
        run(a, "quorumfs layout").contains("attic")
    });
    let invitation = run(a, "quorumfs invite b 2>/dev/null");
    std::fs::write(b.home().join("invitation"), invitation).expect("pass the invitation on");
    run(
        b,
        "fails 'differ only in case' quorumfs join --zone Attic <invitation",
    );
    run(b, IS_UNTOUCHED);
    run(b, "quorumfs join --zone attic <invitation");
}

#[test]
fn six_commands_of_the_readme_give_three_nodes_and_a_mount() {
    const NAMES: [&str; 4] = ["a", "b", "c", "desk"];
    let sandbox = Sandbox::heavy("setup");
    let all = machines(&sandbox, &programs(), NAMES);
    let [a, b, c, desk] = &all;
    for machine in &all {
        machine.run_checked(INSTALL);
    }
    // A first start on a full disk leaves this file.
    run(
        a,
        "mkdir /var/lib/quorumfs; touch /var/lib/quorumfs/identity.toml.new",
    );
    run(a, "fails 'was undone' quorumfs init a b c --zone ''");
    run(a, IS_UNTOUCHED);

    let example = setup_example();
    assert!(example.lines().count() <= 6);
    let mut guests = all[1..].iter();
    for line in example.lines() {
        let (command, comment) = line.split_once("# on ").expect("a comment names the machine");
        let at = NAMES
            .iter()
            .position(|name| comment.starts_with(&format!("{name}:")));
        let machine = &all[at.expect("a known machine")];
        let script = match command.trim() {
            "quorumfs status" => {
                wait_for("the cluster is healthy", HANG, || {
                    machine.run(command).status.success()
                });
                continue;
            }
            "quorumfs join" => format!(
                "fails 'was undone' {command} --zone '' <invitation\n{IS_UNTOUCHED}\n{command} <invitation"
            ),
            _ if comment.contains("paste") => format!("{command} <invitation"),
            _ => command.to_string(),
        };
        for invitation in run(machine, &script)
            .lines()
            .filter(|line| line.starts_with("qfs"))
        {
            let guest = guests.next().expect("one invitation for each machine");
            std::fs::write(guest.home().join("invitation"), invitation).expect("pass the invitation on");
        }
    }
    let has_three_voters = || {
        let members = b.run("quorumfs --json members").stdout;
        let members = String::from_utf8_lossy(&members);
        members.matches("\"voter\":true").count() == 3 && !members.contains("\"voter\":false")
    };
    wait_for("all nodes vote", HANG, has_three_voters);
    run(
        desk,
        "echo hello >/mnt/shared/greeting; sync /mnt/shared/greeting",
    );

    // The same machine also serves as the manual's laptop.
    let example = laptop_example();
    let (invite, join) = example.split_once('\n').expect("two commands");
    std::fs::write(desk.home().join("laptop"), run(b, invite)).expect("pass the invitation on");
    run(desk, &format!("exec <laptop\n{join}"));
    run(desk, "echo plan >/mnt/projects/plan; sync /mnt/projects/plan");
    assert_eq!(
        run(desk, "ls /mnt/projects; cat /mnt/shared/projects/plan"),
        "plan\nplan\n"
    );

    // Repetitions change nothing, and secrets stay private.
    run(a, "cp /etc/quorumfs/node.toml before; quorumfs init a b c; cmp before /etc/quorumfs/node.toml; quorumfs doctor
        fails 'already node 2' quorumfs invite b
        fails denied setpriv --reuid quorumfs --regid quorumfs --clear-groups cat /etc/quorumfs/ca/ca-key.pem");
    run(
        b,
        "quorumfs join <invitation; fails 'already belongs' quorumfs init
        fails 'another machine' quorumfs join <../../c/home/invitation",
    );
    run(
        desk,
        "cp /etc/fstab before; quorumfs join /mnt/shared <invitation; cmp before /etc/fstab
        test $(stat -c %a /etc/quorumfs/mounts/mnt-shared.token) = 600
        test $(cat /etc/fstab /proc/mounts | grep -cFf invitation) = 0",
    );

    // The first node rejoins after the loss of its disk, instead of bootstrapping another cluster.
    a.kill("quorumfs-node");
    run(a, "rm -r /var/lib/quorumfs/*; quorumfs init");
    assert_eq!(run(a, "quorumfs get greeting"), "hello\n");
    wait_for("the first node votes again", HANG, has_three_voters);

    // It also does so if a purge has removed its settings, with or without its data.
    for loss in ["", "rm -r /var/lib/quorumfs/*"] {
        a.kill("quorumfs-node");
        run(a, &format!("cp node.toml /etc/quorumfs; {loss}\nquorumfs init"));
        assert_eq!(run(a, "quorumfs get greeting"), "hello\n");
        wait_for("the purged node votes again", HANG, has_three_voters);
    }

    c.kill("quorumfs-node");
    run(c, "cp node.toml /etc/quorumfs; quorumfs join <invitation");

    c.kill("quorumfs-node");
    run(
        c,
        "rm -r /var/lib/quorumfs/*; cp node.toml /etc/quorumfs; fails 'already belongs' quorumfs init",
    );
    wait_for("a used invitation is refused", HANG, || {
        let refused = c.run("/run/bin/quorumfs join <invitation");
        assert!(!refused.status.success());
        String::from_utf8_lossy(&refused.stderr).contains("never replaces a member")
    });

    run(
        a,
        "quorumfs token revoke $(quorumfs token list | awk '/desk/ { print $1 }')",
    );
    run(
        desk,
        "fails 'was undone' quorumfs join /mnt/other <invitation; cmp before /etc/fstab
        test ! -e /mnt/other; test -z \"$(find /etc/quorumfs/mounts -name 'mnt-other.*')\"",
    );
}

#[test]
fn the_fence_of_a_joined_mount_outlasts_a_remount() {
    let sandbox = Sandbox::light("setup-fence");
    let [a, desk] = &machines(&sandbox, &programs(), ["a", "desk"]);
    a.run_checked(INSTALL);
    desk.run_checked(INSTALL);
    run(
        a,
        "quorumfs init 10.99.0.1; quorumfs invite desk --mount >../../desk/home/invitation",
    );
    run(
        desk,
        "quorumfs join /mnt/work <invitation; echo kept >/mnt/work/file; quorumfs sync /mnt/work",
    );
    run(
        a,
        r"quorumfs mounts fence $(quorumfs mounts | awk '/mnt\/work/ { print $1 }')",
    );
    run(
        desk,
        "identity=/etc/quorumfs/mounts/mnt-work.identity
        umount /mnt/work; fails \"delete $identity\" mount /mnt/work
        rm $identity; mount /mnt/work; grep kept /mnt/work/file",
    );
    // The fence of a machine ends without that step.
    run(a, "quorumfs machines fence desk; quorumfs machines unfence desk");
    run(
        desk,
        "umount /mnt/work; mount /mnt/work; grep kept /mnt/work/file
        quorumfs leave; rmdir /etc/quorumfs/mounts",
    );
}

#[test]
fn a_client_inspects_its_mount_and_leaves() {
    let sandbox = Sandbox::light("setup-client");
    let [a, desk] = &machines(&sandbox, &programs(), ["a", "desk"]);
    a.run_checked(INSTALL);
    desk.run_checked(INSTALL);
    run(
        a,
        "quorumfs init 10.99.0.1; quorumfs snapshot schedule --off
        quorumfs put hosts work/old/gone; quorumfs quota set work --bytes 1MiB
        quorumfs invite desk --mount --directory work >../../desk/home/invitation
        for name in z y; do echo $name | quorumfs put - work/plan; quorumfs snapshot create $name; done
        quorumfs rm -r work/old; quorumfs snapshot create x",
    );
    run(
        desk,
        r"cp /etc/fstab before; quorumfs join /mnt/work <invitation; chmod 750 /etc/quorumfs; cd /
        for user in '' 'setpriv --reuid 1234 --regid 1234 --clear-groups'; do
          $user quorumfs doctor
          $user quorumfs status | grep '/mnt/work: connected.* of 1.0 MiB'
          test $($user quorumfs history /mnt/work/plan | grep -o './plan.*' | tr -d ' \n') = 'z/planx/plan(current)'
          fails 'is a client' $user quorumfs members
        done
        quorumfs history old/gone | grep /mnt/work/.snapshots/y/old/gone
        cd /mnt/work; quorumfs history | grep -A1 DELETED | grep y/old
        fails 'no snapshot contains' quorumfs history typo
        mkdir -p big/deep small; head -c 9000 /dev/zero >big/deep/data; ln big/deep/data big/link; truncate -s 500k small/holes
        test $(quorumfs du | awk 'NR > 1 { print $(NF - 1) $NF }' | paste -sd,) = 1small/,2big/,4total
        quorumfs --json du big | grep '.total.:[^}]*.bytes.:9000[,}]'
        chmod 700 big; fails 'may not read 1 of' setpriv --reuid 65534 --regid 65534 --clear-groups quorumfs du /mnt/work
        fails 'not a directory' quorumfs du plan
        fails 'nothing was changed' quorumfs leave
        cd /; umount /mnt/work; fails 'not mounted' quorumfs status
        ip link set eth0 down; mount /mnt/work; fails 'not reached' quorumfs status; ip link set eth0 up; ls /mnt/work",
    );
    run(a, "quorumfs token revoke desk");
    wait_for("the mount is refused", HANG, || {
        !desk.run("quorumfs status").status.success()
    });
    run(
        desk,
        "quorumfs leave --cluster | grep 'has no node'
        fails revoked quorumfs doctor; quorumfs leave; quorumfs leave /mnt/work
        cmp before /etc/fstab; rmdir /mnt/work /etc/quorumfs/mounts",
    );
    assert_eq!(run(a, "quorumfs get work/plan"), "y\n");
}

#[test]
fn nodes_leave_except_the_last() {
    let sandbox = Sandbox::heavy("setup-leave");
    let all = machines(&sandbox, &programs(), ["a", "b", "c"]);
    let [a, b, c] = &all;
    for machine in &all {
        machine.run_checked(INSTALL);
    }
    run(
        a,
        "quorumfs init a b c; seq 100000 | quorumfs put - kept
        for name in b c; do quorumfs invite $name >../../$name/home/invitation; done",
    );
    for guest in [b, c] {
        run(guest, "quorumfs join <invitation");
    }
    wait_for("all nodes vote", HANG, || {
        all.iter()
            .all(|node| run(node, "quorumfs members").contains("tolerated: 1"))
    });
    let has_left = "cmp node.toml /etc/quorumfs/node.toml; test ! -e /etc/quorumfs/node-tls
        test ! -e /run/quorumfs-node.pid; test -e /var/lib/quorumfs/identity.toml
        quorumfs leave | grep 'nothing was changed'";

    // The first attempt fails after the node has stopped.
    run(
        a,
        "fails 'only two nodes' quorumfs leave </dev/null
        mount --bind /etc/quorumfs/node.toml /etc/quorumfs/node.toml
        fails 'cannot write' quorumfs leave --yes
        umount /etc/quorumfs/node.toml; quorumfs leave",
    );
    run(a, has_left);

    // Beside a mount, the bare command needs a choice.
    run(
        b,
        "quorumfs invite b --mount | quorumfs join /mnt/shared
        fails 'leave --cluster' quorumfs leave </dev/null
        answer() { echo $1 | script -qec 'quorumfs leave' /dev/null; }
        fails 'not one of the choices' answer yes
        answer /mnt/shared; rmdir /mnt/shared; quorumfs members | grep b:3030",
    );

    run(b, "quorumfs members remove c 2>&1 | grep 'quorumfs stolen'");
    run(c, "quorumfs leave --cluster");
    run(c, has_left);
    run(
        b,
        "fails 'only node' quorumfs leave --yes; quorumfs get kept | cmp <(seq 100000)",
    );
}

#[test]
fn a_second_cluster_is_refused_or_undone() {
    let sandbox = Sandbox::heavy("setup-second");
    let [a, b] = &installed(&sandbox, ["a", "b"]);
    // No machine has the last address.
    run(a, "quorumfs init a b 10.99.0.77 --http-port 8082");
    run(b, "fails 'a already runs a node' quorumfs init a b");
    // Only the HTTP port gives the node away here.
    run(
        b,
        "fails 'a already runs a node' quorumfs init a b --grpc-port 4040 --http-port 8082",
    );
    run(b, IS_UNTOUCHED);

    run(
        b,
        "quorumfs init b; quorumfs snapshot schedule --off; quorumfs snapshot create bare",
    );
    run(a, "fails 'b already runs a node' quorumfs init a b");
    invite(a, "b", b);
    run(
        b,
        "fails 'leave --cluster' quorumfs join <invitation
        quorumfs put hosts deep/file; fails 'deep/file. would be lost' quorumfs leave
        quorumfs snapshot create full; quorumfs rm deep/file; fails 'full/deep/file. would be lost' quorumfs leave
        quorumfs snapshot delete full
        quorumfs invite b --mount | quorumfs join /mnt/shared; fails 'uncommitted' quorumfs leave --cluster
        quorumfs leave /mnt/shared",
    );
    eventually(b, "quorumfs --json mounts | grep -Fx '[]'");
    // The first attempt fails after it has moved the CA.
    run(
        b,
        "mkdir /var/lib/quorumfs/busy; mount -t tmpfs none /var/lib/quorumfs/busy
        fails busy quorumfs leave; umount /var/lib/quorumfs/busy; quorumfs leave
        test -e /var/lib/quorumfs.left-*/identity.toml -a -e /var/lib/quorumfs.left-*/ca/ca-key.pem
        quorumfs join <invitation",
    );
    run(a, "quorumfs init a b");
}

#[test]
fn init_restores_a_purged_node() {
    let sandbox = Sandbox::light("setup-purge");
    let [a] = &machines(&sandbox, &programs(), ["a"]);
    a.run_checked(INSTALL);
    run(
        a,
        "quorumfs init 10.99.0.1 --grpc-port 4040; quorumfs put hosts kept; cp /etc/quorumfs/node.toml before",
    );
    a.kill("quorumfs-node");
    run(
        a,
        "cp node.toml /etc/quorumfs; mv /var/lib/quorumfs /var/lib/away
        fails 'existing cluster' quorumfs init 10.99.0.1
        mv -T /var/lib/away /var/lib/quorumfs
        fails 'was undone' quorumfs init --zone ''
        quorumfs init; quorumfs get kept | cmp hosts; cmp before /etc/quorumfs/node.toml
        sed -i s/10.99.0.1/10.99.0.77/ /etc/quorumfs/node.toml
        fails 'not an address of this machine' quorumfs init",
    );
}

pub fn installed<const N: usize>(sandbox: &Sandbox, names: [&str; N]) -> [Machine; N] {
    let all = machines(sandbox, &programs(), names);
    for machine in &all {
        machine.run_checked(INSTALL);
    }
    all
}

/// Installs `programs` on a machine that has just been switched on, and keeps /etc/quorumfs on its disk.
/// Starts its node, if it has one.
pub fn boot(machine: &Machine, programs: &Path, host: &str) {
    machine.run_checked(&format!(
        "PATH='{}':$PATH\n{INSTALL}\nhostname {host}
        mount --bind ../etc/quorumfs /etc/quorumfs
        [ -e /etc/quorumfs/node.toml ] || cp node.toml /etc/quorumfs
        [ ! -e /var/lib/quorumfs/identity.toml ] || setsid -f setpriv --reuid quorumfs --regid quorumfs --clear-groups \\
            /run/bin/quorumfs-node --config /etc/quorumfs/node.toml </dev/null >>/var/log/quorumfs-node.log 2>&1",
        programs.display()
    ));
}

/// Starts the volume plugin unless it runs, and defines `volume ACTION NAME`, which does what Docker would.
pub const PLUGIN: &str = r#"
[ -e /var/log/plugin.log ] || (
    set -a; . /etc/quorumfs/volumes.env
    setsid -f quorumfs volume-plugin --socket /run/plugin.sock </dev/null >/var/log/plugin.log 2>&1
    for _ in $(seq 600); do [ ! -S /run/plugin.sock ] || break; sleep 0.05; done
)
volume() { curl -sS --fail-with-body --unix-socket /run/plugin.sock -d "{\"Name\": \"$2\", \"ID\": \"app\"}" http://plugin/VolumeDriver.$1; }
"#;

/// Puts the output of `quorumfs invite` on `node` into the file `invitation` of `guest`, and returns it.
#[track_caller]
pub fn invite(node: &Machine, words: &str, guest: &Machine) -> String {
    let text = run(node, &format!("quorumfs invite {words}"));
    std::fs::write(guest.home().join("invitation"), &text).expect("pass the invitation on");
    text
}

#[track_caller]
pub fn eventually(machine: &Machine, script: &str) {
    wait_for(script, HANG, || machine.run(script).status.success());
}

#[test]
fn the_first_node_can_be_replaced() {
    let sandbox = Sandbox::heavy("setup-replace");
    let [a, b, c] = &installed(&sandbox, ["a", "b", "c"]);
    run(a, "quorumfs init a; quorumfs put hosts kept");
    assert!(invite(a, "b", b).len() < 220);
    run(
        b,
        "quorumfs join <invitation; test $(stat -c %U /etc/quorumfs/node-tls) = quorumfs",
    );
    assert!(invite(b, "c --long", c).starts_with("qfsnode1."));
    run(c, "fold invitation | sed 's/^/> /' | quorumfs join");
    eventually(b, "quorumfs --json members | grep 'failures_tolerated\":1'");

    // The machine loses its disk and its CA, and its settings name only a peer that no longer exists.
    a.kill("quorumfs-node");
    run(
        a,
        "rm -r /var/lib/quorumfs/* /etc/quorumfs/ca; sed -i 's/^join = .*/join = [\"b:1\"]/' /etc/quorumfs/node.toml",
    );
    eventually(b, "quorumfs members remove 1 --yes");
    invite(b, "a", a);
    run(a, "quorumfs join <invitation; quorumfs get kept | grep 127.0.1.1");
}

#[test]
fn node_joins_full_cluster() {
    let sandbox = Sandbox::heavy("setup-full");
    let [a, b] = &installed(&sandbox, ["a", "b"]);
    run(
        a,
        "truncate -s 160M disk; mkfs.ext4 -q disk; mkdir /var/lib/quorumfs; mount -o loop disk /var/lib/quorumfs
        quorumfs init a; quorumfs put hosts kept; head -c 1M /dev/urandom >filler",
    );
    eventually(
        a,
        "while quorumfs put filler filler-$(date +%s%N); do :; done
        curl -s --cacert /etc/quorumfs/node-tls/ca.pem https://a:8081/readyz | grep not_ready",
    );
    invite(a, "b", b);
    run(b, "quorumfs join <invitation; quorumfs get kept | grep 127.0.1.1");
}

#[test]
fn a_supplied_ca_stays_on_its_machine() {
    let sandbox = Sandbox::light("setup-own-ca");
    let [a, desk] = &installed(&sandbox, ["a", "desk"]);
    run(
        a,
        "quorumfs tls init --dir /etc/quorumfs/ca; quorumfs init a; cp /etc/quorumfs/node.toml before",
    );
    eventually(
        a,
        "quorumfs invite desk --expires 1h 2>&1 | grep 'cannot expire.*tls adopt'",
    );
    // An invitation replaces no key, and contains no certificate that the cluster would reject.
    run(
        a,
        "quorumfs tls init --dir other; echo precious >other/desk-key.pem
        fails 'no certificate beside it' quorumfs invite desk --ca-dir other
        grep precious other/desk-key.pem; rm other/desk-key.pem
        fails 'valid node certificate' quorumfs invite desk --ca-dir other
        quorumfs tls mount desk --dir /etc/quorumfs/ca
        fails 'valid node certificate' quorumfs invite desk; cmp before /etc/quorumfs/node.toml",
    );
    run(a, "rm /etc/quorumfs/ca/desk*");
    assert!(invite(a, "desk", desk).starts_with("qfsnode1."));
    run(desk, "quorumfs join <invitation");

    // Each node is asked whether it could follow a rotation.
    run(desk, "chmod 555 /etc/quorumfs/node-tls");
    eventually(
        a,
        "quorumfs tls adopt 2>&1 | grep 'node 2: it cannot replace' && quorumfs doctor | grep 'node 2: it cannot replace'",
    );
    run(desk, "chmod 755 /etc/quorumfs/node-tls");
    eventually(
        desk,
        "quorumfs doctor >said && ! grep -E 'cannot replace|not checked' said",
    );
}

#[test]
fn invitations_work_once_and_end() {
    let sandbox = Sandbox::light("setup-invitations");
    let [a, desk] = &installed(&sandbox, ["a", "desk"]);
    run(a, "quorumfs init a");
    let mut forged = Invitation::decode(&invite(
        a,
        "desk --mount --directory home/anna --owner 1234:1235",
        desk,
    ))
    .expect("an invitation");
    forged.fingerprint[0] ^= 1;
    run(
        desk,
        &format!(
            "echo {} | fails 'another cluster' quorumfs join /run/m",
            forged.encode()
        ),
    );
    run(a, "quorumfs invite --list | grep 'open.*desk'");
    run(
        desk,
        "mkdir /run/m; cp invitation copy; chown 1234 invitation
        quorumfs-mount --token-file invitation /run/m
        test $(stat -c %u:%g /run/m) = 1234:1235; umount /run/m
        grep -q ^qfsmount1 invitation; test $(stat -c %u invitation) = 1234
        fails used quorumfs-mount --token-file copy /run/m
        quorumfs-mount --token-file invitation /run/m; umount /run/m",
    );
    run(a, "fails 'already used' quorumfs invite --revoke desk");

    run(
        a,
        r#"fails 403 curl -fsS --noproxy '*' --cacert /etc/quorumfs/ca/ca.pem -X MKCOL -H 'x-quorumfs-owner: 1:1' \
          -H "Authorization: Bearer $(quorumfs token create writer --scope write --directory /)" https://a:8081/dav/gift/"#,
    );

    invite(a, "late --mount --expires 1s", desk);
    eventually(a, "! quorumfs invite --list | grep 'open.*late'");
    run(desk, "fails expired quorumfs join /run/m <invitation");

    invite(a, "desk", desk);
    run(a, "quorumfs invite --revoke desk");
    run(desk, "fails revoked quorumfs join <invitation");
}

#[test]
fn wrapped_pastes_never_reach_the_shell() {
    let sandbox = Sandbox::light("setup-paste");
    let [a] = &installed(&sandbox, ["a"]);
    run(a, "quorumfs init a");
    for form in ["", "--long"] {
        invite(a, &format!("desk --mount {form}"), a);
        run(
            a,
            r#"rm -f screen ended
            { until grep -qs paste screen; do sleep 0.1; done
              fold -w 40 invitation
              until test -e ended; do sleep 0.1; done; echo next
            } | script -qfc 'quorumfs join /run/m; touch ended; head -n 1 >left' screen
            test "$(cat left)" = next; umount /run/m
            test $(grep -c 'qfs[a-z]*1' screen) = 0"#,
        );
    }
}

#[test]
fn mounts_follow_a_replaced_ca() {
    let sandbox = Sandbox::light("setup-new-ca");
    let [a, desk] = &installed(&sandbox, ["a", "desk"]);
    run(a, "quorumfs init a");
    invite(a, "desk --mount --long", desk);
    run(desk, "quorumfs join /run/m <invitation");
    let has_saved = |count: usize| {
        eventually(
            a,
            &format!("test $(quorumfs --json mounts | grep -oE '[0-9a-f]{{64}}' | wc -l) = {count}"),
        )
    };
    run(
        a,
        "quorumfs tls init --dir new; quorumfs tls node a --dir new; cat new/ca.pem >>/etc/quorumfs/node-tls/ca.pem",
    );
    has_saved(2);
    a.kill("quorumfs-node");
    run(
        a,
        "t=/etc/quorumfs/node-tls; cp new/ca.pem $t; cp new/a.pem $t/node.pem; cp new/a-key.pem $t/node-key.pem; quorumfs init a",
    );
    has_saved(1);
    run(
        desk,
        "echo new >/run/m/file; sync /run/m/file; umount /run/m
        quorumfs join /run/m <invitation; grep new /run/m/file; umount /run/m
        fails 'missed a replacement' quorumfs-mount --token-file invitation -o mount-timeout=2 /run/m
        quorumfs-mount --token-file invitation -o mount-timeout=none /run/m
        cp /etc/quorumfs/mounts/run-m.token invitation; grep new /run/m/file",
    );
}
