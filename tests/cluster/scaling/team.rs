//! A team's folders cost as few requests as a private tree: with ACLs, with symbolic links, and through Samba
//! as the manual sets it up. Caching the ACLs does not delay a revocation.

use std::fs;

use quorumfs_tests::environment::{HANG, tool, wait_for};
use quorumfs_tests::machines::{Machine, machines};
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};

use crate::manual::examples::{nas_recipe, programs, samba_share};
use crate::setup::machines::{INSTALL, run};

const MAKE_200_FILES: &str = "mkdir source; for n in $(seq 200); do echo $n >source/$n.txt; done";

/// Keeps Samba's state on the machine, and its port on the loopback interface.
const SAMBA_SERVER: &str = "[global]
interfaces = lo
bind interfaces only = yes
cache directory = /run/samba
load printers = no
";

/// Returns the number of requests that the mount at `point` has sent.
pub(super) fn requests(run: impl Fn(&str) -> String, point: &str) -> u64 {
    let text = run(&format!(
        "getfattr --absolute-names --only-values -n user.quorumfs.statistics {point}"
    ));
    let statistics: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    ["queries", "commands", "reads", "prefetches"]
        .iter()
        .map(|kind| statistics["requests"][kind].as_u64().expect("a count"))
        .sum()
}

/// Returns the number of requests that the mount at `point` sends while `run` runs `script`.
pub(crate) fn cost(run: impl Fn(&str) -> String, point: &str, script: &str) -> u64 {
    let before = requests(&run, point);
    run(script);
    let count = requests(&run, point) - before;
    eprintln!("{count} requests: {script}");
    count
}

/// Returns the cost of repeating `script`. The cheaper of two repetitions counts, because background work can
/// only add to it.
fn cost_again(run: impl Fn(&str) -> String, point: &str, script: &str) -> u64 {
    run(script);
    cost(&run, point, script).min(cost(&run, point, script))
}

pub(crate) fn shell_in(cluster: &Cluster<'_>, mount: &Mount) -> impl Fn(&str) -> String + use<> {
    let prelude = cluster.script_in(mount.directory(), "");
    move |script| shell(&format!("{prelude}{script}"))
}

/// Starts Samba with the manual's shares, after `passwords` has given `anna` the password `word`.
pub(crate) fn start_samba(sandbox: &Sandbox, machine: &Machine, passwords: &str) {
    let config = format!("{SAMBA_SERVER}{}", samba_share());
    fs::write(machine.file("/etc/samba/smb.conf"), config).expect("configure Samba");
    run(
        machine,
        &format!("mkdir -p /var/lib/samba/private /var/log/samba /run/samba\n{passwords}"),
    );
    machine.start(
        sandbox,
        "smbd",
        "smbd --foreground --no-process-group --debug-stdout",
    );
    wait_for("Samba serves the share", HANG, || {
        machine
            .run("smbclient //127.0.0.1/office -U anna%word -c ls")
            .status
            .success()
    });
}

#[test]
fn nas_recipe_works_and_samba_is_cheap() {
    if tool("smbd").and(tool("smbclient")).is_none() {
        return;
    }
    let sandbox = Sandbox::heavy("team-samba");
    let [a] = &machines(&sandbox, &programs(), ["a"]);
    a.run_checked(INSTALL);
    let recipe = nas_recipe();
    let run = |script: &str| run(a, &format!("{recipe}{script}"));
    run("quorumfs init a; quorumfs invite a --mount | quorumfs join /mnt/shared");
    run(
        "mkdir -p srv/office; cd srv/office; echo old >old; ln old link; chown 2001:2001 old; chmod 600 old
        setfacl -m u:2002:r old; setfattr -n user.tag -v red old",
    );
    run(
        "move_in; move_in; switch_over; link=$(add_people | tail -1); echo ${link#*=} >link
        quorumfs user add ben --uid 2002 --group office; quorumfs user add guest",
    );
    // A repetition spares newer work.
    run(
        "echo new >/mnt/shared/office/new; move_in; (set -e; switch_over) 2>&1 | grep 'not empty'
        rm -r /mnt/shared/office/new /mnt/shared/office.incoming",
    );
    let describe = "stat -c '%n %u %g %a %h %y' *; getfacl -n *; getfattr -d *; cat *";
    assert_eq!(
        run(&format!("cd /mnt/shared/office; {describe}")),
        run(&format!("cd srv/office; {describe}"))
    );

    let passwords = r"printf 'word\nword\n' | set_password; printf 'word\nword\n' | smbpasswd -s -a guest";
    start_samba(&sandbox, a, &format!("{recipe}{passwords}"));
    let smb = |commands: &str| format!("smbclient //127.0.0.1/office -U anna%word -c '{commands}'");
    run(&format!(
        "fails ACCESS_DENIED {}",
        smb("ls").replace("anna", "guest")
    ));

    run(MAKE_200_FILES);
    let save = smb("mkdir saved; cd saved; lcd source; prompt; mput *") + "; sync /mnt/shared";
    let saving = cost(run, "/mnt/shared", &save);
    let listing = cost_again(run, "/mnt/shared", &smb("ls saved/*"));
    assert_eq!(run(&smb("ls saved/*")).matches(".txt").count(), 200);
    run("diff -r source /mnt/shared/office/saved");

    run("head -c 8M /dev/urandom >/mnt/shared/office/film; sync /mnt/shared");
    let sent = || -> u64 {
        let bytes = run("ss -HOtinp | grep mount.quorumfs | grep -o 'bytes_acked:[0-9]*' | cut -d: -f2");
        bytes.lines().map(|count| count.parse::<u64>().unwrap()).sum()
    };
    let before = sent();
    run(&(smb("scopy film copy") + "; sync /mnt/shared"));
    let copying = sent() - before;
    assert!(
        (1..1 << 20).contains(&copying),
        "{copying} bytes sent to copy 8 MiB"
    );
    run("cd /mnt/shared/office; cmp film copy");

    run(r#"C="curl -fsS --cacert /etc/quorumfs/node-tls/ca.pem"
        $C -d "{\"link\": \"$(cat link)\", \"password\": \"her word\"}" https://a:8081/login/password
        $C -u 'anna:her word' -T hosts https://a:8081/upload/office/trip/plan.txt"#);
    // A folder from the old NAS passes on neither the team's group nor its ACL.
    run("cd /mnt/shared/office; mkdir drafts; setfacl -bk drafts; chown anna: drafts; chmod 00700 drafts");
    run(&smb(
        "put hosts drafts/moved.txt; rename drafts/moved.txt moved.txt",
    ));
    for file in ["saved/1.txt", "trip/plan.txt", "moved.txt"] {
        let owner = run(&format!(
            "cd /mnt/shared/office; stat -c %U:%G {file}
            fails denied setpriv --reuid guest --regid guest --init-groups cat $PWD/{file}
            setpriv --reuid ben --regid ben --init-groups sh -ec 'echo more >>{file}; rm {file}'"
        ));
        assert_eq!(owner, "anna:office\n", "{file}");
    }
    assert!(saving <= 100, "{saving} requests to save 200 files");
    assert!(listing <= 5, "{listing} requests to list them again");
}

#[test]
fn default_acl_is_cheap() {
    let sandbox = Sandbox::light("team-acl");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount_by_default();
    let run = shell_in(&cluster, &mount);
    run(&format!(
        "mkdir team; setfacl -m g:2100:rwx,d:g:2100:rwx team; sync .; cd ..; {MAKE_200_FILES}"
    ));
    let copying = cost(&run, ".", "cp -r ../source team/new; sync .");
    let listing = cost_again(&run, ".", "ls -l team/new");
    // The nodes must have computed the ACLs that the first mount predicted.
    let acls = "getfacl -n team/new team/new/*";
    let stored = shell_in(&cluster, &cluster.mount_by_default())(acls);
    assert_eq!(stored.matches("\ngroup:2100:rwx").count(), 201);
    assert_eq!(stored, run(acls));
    assert!(copying <= 20, "{copying} requests to copy 200 files");
    assert!(listing <= 5, "{listing} requests to list them again");
}

#[test]
fn earlier_reader_does_not_slow_writer() {
    let sandbox = Sandbox::light("team-reader");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let writer = cluster.mount_by_default();
    let reader = cluster.mount_by_default();
    let run = shell_in(&cluster, &writer);
    run("mkdir team; for d in $(seq 40); do mkdir -p ../source/$d; for f in a b c d e; do echo text >../source/$d/$f; done; done
        setfattr -n user.a -v b ../source/*/*
        cp -r --preserve=xattr ../source team/one; cp -r ../source team/two; sync .");
    for script in ["cp -r --preserve=xattr ../source/. team/one", "rm -r team/two"] {
        // The reader keeps its leases, and has not used them for longer than a directory counts as in use.
        shell_in(&cluster, &reader)("grep -rc text team; sleep 3");
        let requests = cost(&run, ".", &format!("{script}; sync ."));
        assert!(requests <= 100, "{requests} requests: {script}");
    }
}

#[test]
fn symbolic_links_are_cheap() {
    let sandbox = Sandbox::light("team-links");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let writer = cluster.mount_by_default();
    shell_in(&cluster, &writer)("mkdir links; ln -s $(seq -f to/%g 400) links; sync .");
    writer.unmount();
    let reader = cluster.mount_by_default();
    let run = shell_in(&cluster, &reader);
    let reading = cost(&run, ".", "readlink links/* >../targets");
    run("sort -V ../targets >../sorted; seq -f to/%g 400 | cmp - ../sorted");
    assert!(reading <= 20, "{reading} requests to read 400 links");
}

#[test]
fn p5_revoked_acl_entry_applies_on_other_mount() {
    const READ: &str = "setpriv --reuid 2001 --regid 2001 --clear-groups cat team/plan";
    let sandbox = Sandbox::light("team-revocation");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let (first, second) = (cluster.mount_by_default(), cluster.mount_by_default());
    let owner = shell_in(&cluster, &first);
    let reader = shell_in(&cluster, &second);
    // The entry for another user keeps the mask, so that the mode does not reveal the revocation.
    owner("umask 077; mkdir team; echo plan >team/plan; setfacl -R -m u:2002:rX team");
    for path in ["team/plan", "team"] {
        // A change that is already queued lets the mount defer the revocation too.
        for earlier_change in [":", "touch"] {
            owner("setfacl -R -m u:2001:rX team; sync .");
            wait_for("the reader has cached everything", HANG, || {
                cost(&reader, ".", READ) == 0
            });
            owner(&format!("{earlier_change} {path}; setfacl -x u:2001 {path}"));
            reader(&format!("fails denied {READ}"));
        }
    }
}
