//! A restore does not reopen what was closed after the snapshot.

use quorumfs_tests::{Cluster, Random, Sandbox, shell};

/// Shell functions. `member` restores with a token that has a fixed owner.
const TOOLS: &str = r#"member() { quorumfs --token-file ../token restore "$@" >/dev/null; }
    is() { test "$1" = "$2" || { echo "'$1' is not '$2'" >&2; exit 1; }; }
    mode() { is "$(stat -c '%a %u' $1)" "$2"; }
    NAME=user.s3.public-access-block
    ON='<PublicAccessBlockConfiguration><BlockPublicAcls>true</BlockPublicAcls></PublicAccessBlockConfiguration>'
    block() { setfattr -n $NAME -v "$ON" "$@"; }
    blocked() { is "$(getfattr --only-values -n $NAME $1)" "$ON"; }
    umask 022"#;

fn with_cluster(name: &str, test: impl FnOnce(&dyn Fn(&str) -> String)) {
    let sandbox = Sandbox::light(name);
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), &format!("{TOOLS}\n{script}")));
    run("quorumfs token create member --scope write --owner 2001:2100 >../token");
    test(&run);
}

#[test]
fn member_restore_keeps_random_permissions() {
    const PATHS: [&str; 7] = ["t", "t/a", "t/d", "t/d/b", "t/d/link", "t/d/e", "t/d/e/c"];
    const FILES: [&str; 4] = ["t/a", "t/d/b", "t/d/link", "t/d/e/c"];
    let mut random = Random::announced();
    let mut changes = |has_writes: bool| {
        let change = |_| {
            let path = PATHS[random.below(7) as usize];
            let file = FILES[random.below(4) as usize];
            let id = 2000 + random.below(3);
            match random.below(if has_writes { 8 } else { 5 }) {
                0 => format!("chmod {:o} {path}", random.below(0o1000)),
                1 => format!("chown {id}:{id} {path}"),
                2 => format!("setfacl -m u:{id}:{} {path}", random.below(8)),
                3 => format!("setfacl -b {path}"),
                4 => format!("if test -d {path}; then chmod g+s {path}; setfacl -m d:g:{id}:rx {path}; fi"),
                5 => format!("echo new >{file}"),
                _ => format!("rm {file}; echo new >{file}"),
            }
        };
        Vec::from_iter((0..12).map(change)).join("\n")
    };
    with_cluster("restore-permissions", |run| {
        let permissions = format!("getfacl -n {}", PATHS.join(" "));
        for round in 0..6 {
            run("rm -rf t; mkdir -p t/d/e; echo old | tee t/a t/d/b >t/d/e/c; ln t/a t/d/link");
            let then = run(&format!(
                "{}\nmkdir .snapshots/s{round}; {permissions}",
                changes(false)
            ));
            let now = run(&format!("{}\ntouch t/d/added; {permissions}", changes(true)));
            assert_eq!(run(&format!("member t --at s{round}; {permissions}")), now);
            assert_eq!(run(&format!("cat {}", FILES.join(" "))), "old\n".repeat(4));
            let by_administrator = format!("quorumfs restore t --at s{round} >/dev/null; {permissions}");
            assert_eq!(run(&by_administrator), then);
        }
    });
}

#[test]
fn member_restore_does_not_reopen_successors() {
    with_cluster("restore-successors", |run| {
        run("mkdir -p t/moved t/deleted t/was-directory t/copied
            touch t/was-file t/now-link t/secret t/copied/f t/gone; chmod 600 t/secret; mkdir .snapshots/open
            mv t/moved t/elsewhere; chown 7 t/elsewhere; chmod 750 t/elsewhere; setfacl -m u:8:rx,d:u:8:rx t/elsewhere
            chmod 700 t/deleted; mkdir .snapshots/closed; rmdir t/deleted t/was-directory; mkdir .snapshots/after
            rm t/was-file t/now-link t/copied/f t/gone; ln -s x t/now-link; mkdir -m 700 t/was-file
            touch t/was-directory t/copied/f; chmod 640 t/was-directory t/copied/f; chmod 750 t/copied
            mv t/secret t/was-file; chmod 666 t/was-file/secret");
        run("member t/copied --at open --to copy; mode copy '750 0'; mode copy/f '640 0'
            acl=$(getfacl -cn t/elsewhere); member t --at open; mode t/moved '750 7'; is \"$(getfacl -cn t/moved)\" \"$acl\"
            mode t/deleted '700 0'; mode t/was-directory '750 0'; mode t/was-file '600 0'
            mode t/now-link '644 0'; mode t/gone '644 0'; mode t/secret '600 0'");
        // A version that differs only in its mode has nothing to restore.
        run(
            "echo one >f; mkdir .snapshots/one; echo two >f; mkdir .snapshots/two; chmod 600 f
            member f; is $(cat f) one; mode f '600 0'",
        );
    });
}

#[test]
fn restore_keeps_public_access_blocks() {
    with_cluster("restore-blocks", |run| {
        run(
            r#"mkdir t; cd t; mkdir stays was-off moved swapped deleted lifted open; block lifted
            setfattr -n $NAME -v "$(echo "$ON" | sed s/true/false/)" was-off; mkdir ../.snapshots/open
            block stays was-off moved swapped deleted; setfattr -x $NAME lifted; mkdir ../.snapshots/closed
            mv moved moved-2; mv swapped swapped-2; mkdir swapped; rmdir deleted"#,
        );
        run("quorumfs restore t --at open --to copy; quorumfs restore t --at open
            for name in stays was-off moved swapped deleted lifted; do blocked t/$name; blocked copy/$name; done
            is \"$(getfattr -d t/open copy/open)\" ''
            mkdir .snapshots/again; rmdir t/moved; quorumfs restore t/moved --at open; blocked t/moved");
    });
}
