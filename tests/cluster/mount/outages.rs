//! During an outage, the root of a mount answers tools that only pass by. Everything below it waits, and the
//! answers admit nobody whom the cluster would refuse.

use std::fs;
use std::os::unix::process::ExitStatusExt as _;
use std::time::Duration;

use nix::sys::signal::Signal;
use quorumfs_tests::environment::Finally;
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::program::Program;
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};

/// The root answers after 6 s of silence.
const SILENCE: Duration = Duration::from_secs(7);
/// A program that still runs after this time has passed the root, and waits for the cluster.
const WAITING: Duration = Duration::from_secs(3);

const AS_USER: &str = "setpriv --reuid 1234 --regid 1234 --clear-groups";

/// Mounts the cluster's directory `name` at `parent/NAME`.
fn mount_directory(sandbox: &Sandbox, cluster: &Cluster<'_>, name: &str) -> Mount {
    cluster.mount_with(MountOptions {
        subdirectory: Some(format!("/{name}")),
        ..MountOptions::at(&sandbox.make_directory(format!("parent/{name}")))
    })
}

#[test]
fn root_answers_in_outage() {
    const NAMES: [&str; 3] = ["plain", "acl", "later-acl"];
    let sandbox = Sandbox::light("outage-root");
    let cluster = Cluster::builder(&sandbox).nodes(1).for_faults().start();
    let whole = cluster.mount();
    let administer = |script: &str| shell(&cluster.script_in(whole.directory(), script));
    administer(
        "for name in plain acl later-acl; do mkdir -m 750 $name $name/below; echo text >$name/file; done
        setfacl -m u:1234:rx acl; sync .",
    );
    // Nothing but the harness has looked at the first two when the outage begins.
    let mounts = NAMES.map(|name| mount_directory(&sandbox, &cluster, name));
    let look = |script: &str| shell(&format!("cd '{}'; {script}", sandbox.folder().display()));
    look("setfacl -m u:1234:rx parent/later-acl; ls -ld parent/later-acl");
    whole.unmount();
    cluster.signal(1, Signal::SIGSTOP);
    std::thread::sleep(SILENCE);

    let root_answers = || {
        let listing = look("timeout 60 ls -l parent");
        for name in NAMES {
            let line = listing.lines().find(|line| line.ends_with(&format!(" {name}")));
            let mode = if name == "plain" {
                "drwxr-x--- "
            } else {
                "drwxr-x---+"
            };
            assert!(line.is_some_and(|line| line.starts_with(mode)), "{listing}");
            assert_eq!(look(&format!("timeout 60 stat -c %a parent/{name}")), "750\n");
            let size = look(&format!("timeout 60 df --output=size parent/{name}"));
            let size = size
                .split_whitespace()
                .nth(1)
                .and_then(|word| word.parse::<u64>().ok());
            assert!(size > Some(0), "{name} has the size {size:?}");
        }
    };
    root_answers();
    // Plain `df` would also visit the mounts of other tests, which may be stopped or dead.
    let script = r#"
        awk -v own="$PWD/" '$3 ~ /^fuse\./ && index($2, own) != 1 { print $2 }' /proc/mounts |
            xargs -r -n 1 umount -l -i -c 2>/dev/null
        timeout 60 df -a 2>/dev/null
        [ $? != 124 ]"#;
    fs::write(sandbox.path("df.sh"), script).expect("write");
    let table = look("unshare --mount sh df.sh");
    for name in NAMES {
        assert!(table.contains(&format!("/parent/{name}\n")), "{table}");
    }

    let programs = [
        ("stat", "exec stat parent/plain/file"),
        ("df", "exec df parent/acl/below"),
        ("ls", "exec ls parent/later-acl"),
    ]
    .map(|(what, script)| Program::start(what, sandbox.folder(), script));
    std::thread::sleep(WAITING);
    root_answers();
    for program in programs {
        let what = program.what;
        assert!(program.is_running(), "{what} did not wait");
        program.wait_blocked();
        program.signal(Signal::SIGKILL);
        assert_eq!(program.wait_ended().signal(), Some(libc::SIGKILL), "{what}");
    }

    cluster.signal(1, Signal::SIGCONT);
    for mount in mounts {
        assert_eq!(fs::read_to_string(mount.path("file")).expect("read"), "text\n");
        mount.unmount();
    }
}

#[test]
fn stale_root_admits_nobody() {
    /// The name of a mount's root, the command that admits the user, and the change during the outage.
    const CASES: [(&str, &str, &str); 5] = [
        ("same-mode", "chmod 755", "true"),
        ("same-acl", "setfacl -m u:1234:rx", "true"),
        ("mode", "chmod 755", "chmod 750"),
        ("owner", "chown 1234", "chown 0"),
        ("acl", "setfacl -m u:1234:rx", "setfacl -x u:1234"),
    ];
    /// The name of an access, its program, and its path in the mount. Each prints `secret`.
    const ACCESSES: [(&str, &str, &str); 3] = [
        ("cached", "cat", "cached"),
        ("uncached", "cat", "uncached"),
        ("listing", "ls", ""),
    ];
    let sandbox = Sandbox::light("outage-admission");
    let cluster = Cluster::builder(&sandbox).nodes(1).for_faults().start();
    let whole = cluster.mount();
    let administer = |script: &str| shell(&cluster.script_in(whole.directory(), script));
    let mounts = CASES.map(|(name, admit, _)| {
        administer(&format!(
            "umask 022; mkdir -m 750 {name}; {admit} {name}
            for file in cached uncached secret; do echo secret >{name}/$file; done; sync ."
        ));
        let mount = mount_directory(&sandbox, &cluster, name);
        let read = format!("{AS_USER} cat '{}'", mount.path("cached").display());
        assert_eq!(shell(&read), "secret\n");
        mount
    });
    // A stopped node would later answer the requests that wait in its sockets, before the changes.
    cluster.kill(1);
    std::thread::sleep(SILENCE);
    let mut users = Vec::new();
    for (name, _, change) in CASES {
        for (access, program, path) in ACCESSES {
            let output = format!("{name}-{access}");
            let script = format!("exec {AS_USER} {program} parent/{name}/{path} >{output} 2>&1");
            users.push((
                output,
                change == "true",
                Program::start(access, sandbox.folder(), &script),
            ));
        }
    }
    std::thread::sleep(WAITING);
    let printed = |output: &str| fs::read_to_string(sandbox.path(output)).expect("read");
    for (output, _, user) in &users {
        assert!(user.is_running(), "{output} did not wait: {}", printed(output));
    }
    {
        // These mounts reach the cluster only after the changes.
        let signal_all = |signal: Signal| mounts.iter().for_each(|mount| mount.signal(signal));
        signal_all(Signal::SIGSTOP);
        let _resume = Finally(|| signal_all(Signal::SIGCONT));
        cluster.start_node(1);
        cluster.wait_ready();
        for (name, _, change) in CASES {
            administer(&format!("{change} {name}; sync ."));
        }
    }
    let mut wrong = Vec::new();
    for (output, is_allowed, user) in users {
        let status = user.wait_ended();
        let text = printed(&output);
        if (status.success(), text.contains("secret")) != (is_allowed, is_allowed) {
            wrong.push(format!("{output}: {status}: {text}"));
        }
    }
    assert!(wrong.is_empty(), "{wrong:#?}");
    for mount in mounts {
        mount.unmount();
    }
    whole.unmount();
}
