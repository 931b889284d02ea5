//! The transfer of backups: convergence after faults, resuming, generations, the side file and restores.

use std::fs;
use std::io::{self, Read as _};
use std::net::{Shutdown, TcpListener, TcpStream};

use quorumfs_tests::healing::{damage, upload};
use quorumfs_tests::tree::{self, TreeSize};
use quorumfs_tests::{Cluster, Random, Sandbox, shell};

use crate::setup::machines::{installed, run};

const HELPERS: &str = include_str!("transfer/helpers.sh");

/// Runs `script` in the sandbox.
#[track_caller]
fn script(sandbox: &Sandbox, cluster: &Cluster<'_>, script: &str) -> String {
    shell(&cluster.script_in(sandbox.folder(), &format!("exec 2>&1\n{HELPERS}\n{script}")))
}

/// Returns a script that changes the working directory at random. New data is put into `home`.
fn random_change(random: &mut Random, home: &std::path::Path) -> String {
    let mut path = || {
        format!(
            "{}{}",
            ["", "d/", "d/e/", "f/"][random.below(4) as usize],
            random.below(5)
        )
    };
    let one = path();
    let other = path();
    let data = home.join(format!("data-{}", random.number()));
    let length = 1 << random.below(22);
    fs::write(&data, random.bytes(length)).expect("write data");
    let data = data.display();
    let number = random.below(1 << 21);
    let change = match random.below(16) {
        0..4 => format!("rm -rf {one}; cp {data} {one}"),
        4 => format!(
            "test ! -f {one} || dd if={data} of={one} bs=64K oflag=seek_bytes seek={number} conv=notrunc status=none"
        ),
        5 => format!("test ! -f {one} || truncate -s {number} {one}"),
        // This changes the data, and neither the size nor the time.
        6 => format!("test ! -s {one} || test ! -f {one} || {{ flip {one}; rm time; }}"),
        7 => format!("test ! -e {one} || chmod {:o} {one}", number % 0o10000),
        8 => format!(
            "test ! -e {one} || {{ setfattr -n user.a -v {number} {one}; setfacl -m u:{number}:r {one}; chown {number} {one}; }}"
        ),
        9 if one != other => format!("test ! -e {one} || {{ rm -rf {other}; mv {one} {other}; }}"),
        10 if one != other => format!("test ! -f {one} || {{ rm -rf {other}; ln {one} {other}; }}"),
        11 if one != other => format!("test ! -f {one} || {{ rm -rf {other}; cp -a {one} {other}; }}"),
        12 => format!("rm -rf {one}; ln -s nowhere-{number} {one}"),
        13 => format!("rm -rf {one}; mkdir {one}; mkfifo {one}/fifo; cp {data} {one}/inner"),
        14 => "mv d swapped; mv f d; mv swapped f".to_string(),
        _ => format!("rm -rf {one}"),
    };
    format!("mkdir -p d/e f; {change}; rm {data}\n")
}

/// Runs a job for so many nights, each with changes and one fault. Once its cause is gone, the next run must
/// succeed.
fn nights(name: &str, count: u64) {
    const FAULTS: u64 = 9;
    let sandbox = Sandbox::heavy(name);
    let (mut random, [a]) = (Random::announced(), &installed(&sandbox, ["a"]));
    let run = |script: &str| run(a, &format!("{HELPERS}\n{script}"));
    run(
        "quorumfs init a; quorumfs invite a --mount | quorumfs join /mnt/shared; mkdir disk 1 2
        for disk in 1 2; do mount -t tmpfs -o size=200m none $disk; mkdir $disk/expected; done
        mount --bind 2 disk; set_up disk/vault --keep 3; umount disk
        mount --bind 1 disk; quorumfs backup init disk/vault --job vault --no-timer
        head -c 1M /dev/urandom >/mnt/shared/lasting; quorumfs backup run vault; rm -r disk/vault/2*",
    );
    let mut disk = 1;
    let mut faults = Vec::new();
    let rotation = random.below(count);
    for night in 0..count {
        // Each fault occurs once in so many nights.
        if faults.is_empty() {
            faults.extend(0..FAULTS);
        }
        let fault = faults.swap_remove(random.below(faults.len() as u64) as usize);
        let changes = String::from_iter((0..=random.below(12)).map(|_| random_change(&mut random, a.home())));
        eprintln!("night {night}: fault {fault} after\n{changes}");
        run(&format!("cd /mnt/shared; {changes}"));
        let delay_ms = random.below(600);
        let start = |options: &str| format!("quorumfs backup run vault {options} & sleep 0.{delay_ms:03}");
        let delete = "quorumfs snapshot list | grep -o 'backup-vault-.*' | xargs -r quorumfs snapshot delete";
        run(&match fault {
            0 => format!("{}; kill -9 $! || true; wait", start("")),
            1 => format!("head -c 1M /dev/urandom >/mnt/shared/large; {}; kill -9 $!; wait; edit /mnt/shared/large 9 {night}", start("--limit-rate 500KB")),
            2 => format!("umount disk; fails 'not mounted' quorumfs backup run vault; mount --bind {disk} disk"),
            3 => "head -c 2M /dev/urandom >/mnt/shared/large; cat /dev/zero >disk/filler || truncate -s -500K disk/filler
                fails 'is full' quorumfs backup run vault; rm disk/filler".to_string(),
            4 => {
                disk = 3 - disk;
                format!("umount disk; mount --bind {disk} disk")
            }
            5 => delete.to_string(),
            6 => format!("head -c 2M /dev/urandom >/mnt/shared/large; {}; {delete}; wait", start("--limit-rate 2MB")),
            // All generations on the disk share the corrupt file.
            7 => "quorumfs backup run vault; flip disk/vault/latest/files/lasting; fails lasting quorumfs backup verify vault
                for path in disk/vault/2*; do rm -rf disk/expected/${path##*/}; touch disk/expected/${path##*/}; done".to_string(),
            _ => String::new(),
        });
        if night == rotation {
            run("quorumfs tls rotate --yes");
        }
        run(
            r#"quorumfs backup run vault; quorumfs backup verify vault; test $(ls -d disk/vault/2* | wc -l) -le 3
            for path in disk/vault/2*; do
                expected=disk/expected/${path##*/}; test -e $expected || cp -a /mnt/shared $expected; test -f $expected || same $expected $path/files
            done
            for path in disk/expected/*; do test -e disk/vault/${path##*/} || rm -rf $path; done
            test -z "$(ls -A disk/vault | grep '^\.')"; test $(quorumfs snapshot list | grep -c backup-vault) = 1"#,
        );
    }
}

#[test]
fn nine_nights() {
    nights("backup-nine-nights", 9);
}

#[test]
#[ignore = "takes several minutes"]
fn hundred_nights() {
    nights("backup-hundred-nights", 100);
}

#[test]
fn pull_fetches_only_differences() {
    let sandbox = Sandbox::light("backup-differences");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |text: &str| {
        script(
            &sandbox,
            &cluster,
            &format!("m={}; {text}", mount.directory().display()),
        )
    };
    // A backup without a manifest is adopted, although its snapshot is gone.
    run("mkdir $m/album; for file in album/a image log; do head -c 3M /dev/urandom >$m/$file; done; ln $m/log $m/twin
        quorumfs snapshot send $(quorumfs snapshot create old) | quorumfs snapshot receive vault; quorumfs snapshot delete old
        edit $m/image 5 changed; set_up vault; received_below 100000; same $m vault/latest/files; test ! -e vault/files
        test vault/latest/files/log -ef $(ls -d vault/2* | head -1)/files/log");
    run("mv $m/album $m/photos; mv $m/log $m/log.1; echo more >>$m/twin; edit $m/image 2000000 changed; fallocate -p -o 9 -l 1M $m/image
        received_below 20000; same $m vault/latest/files; test vault/latest/files/photos/a -ef $(ls -d vault/2* | head -1)/files/album/a");
    // A file resumes even if it changes between the runs.
    run("head -c 6M /dev/urandom >$m/new; quorumfs backup run vault --limit-rate 2MB &
        until find vault/.incoming -type f -size +3500k 2>/dev/null | grep -q .; do kill -0 $!; sleep 0.02; done; kill -9 $!; wait
        edit $m/new 7 changed; received_below 3000000; same $m vault/latest/files");
    // A corrupt range of the earlier version must not pass into the new one.
    run(
        "flip vault/latest/files/new; edit $m/new 5000000 changed; received_below 200000; same $m vault/latest/files",
    );
    run("truncate -s 1T $m/huge; edit $m/huge 500000000000 one; received_below 20000; edit $m/huge 9 two; received_below 20000
        quorumfs backup verify vault; dd if=vault/latest/files/huge bs=1 skip=500000000000 count=3 status=none | grep -qx one");
}

#[test]
fn pull_outlives_its_connections() {
    let sandbox = Sandbox::light("backup-connections");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let relay = sandbox.address();
    let node = cluster.http(1).address().to_string();
    let listener = TcpListener::bind(&relay).expect("listen");
    // The relay ends each connection after 2 MiB.
    std::thread::spawn(move || {
        for near in listener.incoming().map_while(Result::ok) {
            let far = TcpStream::connect(&node).expect("connect");
            let [mut from, mut to] = [&near, &far].map(|end| end.try_clone().expect("clone a socket"));
            std::thread::spawn(move || io::copy(&mut from, &mut to));
            std::thread::spawn(move || {
                let _ = io::copy(&mut far.take(2 << 20), &mut &near);
                near.shutdown(Shutdown::Both)
            });
        }
    });
    let text = format!(
        "head -c 7M /dev/urandom | tee file | quorumfs put - file; quorumfs snapshot create one
        quorumfs --node {relay} snapshot send one --to backup; cmp file backup/files/file"
    );
    assert_eq!(script(&sandbox, &cluster, &text).matches("resuming").count(), 3);
}

#[test]
fn thirty_runs_repair_a_flipped_bit() {
    let sandbox = Sandbox::light("backup-rereads");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let disk = sandbox.small_disk("disk", 8);
    let text = format!(
        "b={}; seq 1000 | tee file | quorumfs put - file; quorumfs snapshot create one; quorumfs snapshot send one --to $b
        flip $b/files/file; for run in $(seq 30); do quorumfs snapshot send one --to $b; done; cmp file $b/files/file
        edit $b/manifest 20 corrupt; fails manifest quorumfs backup verify $b; quorumfs snapshot send one --to $b; quorumfs backup verify $b",
        disk.display()
    );
    assert_eq!(
        script(&sandbox, &cluster, &text).matches("such as /file").count(),
        1
    );
}

#[test]
fn unreadable_file_keeps_its_earlier_copy() {
    let sandbox = Sandbox::light("backup-skips");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let run = |text: &str| script(&sandbox, &cluster, text);
    let mut random = Random::announced();
    run("echo earlier | quorumfs put - d/file-0; set_up vault --keep 1; quorumfs backup run vault");
    let files = upload(&cluster, 1, "d", [300_000, 5000, 5000].into_iter(), &mut random);
    damage(&cluster, 1, &files[0], 200_000);
    let said = run("for night in 1 2; do code=0; quorumfs backup run vault || code=$?; test $code = 1; done
        test $(cat vault/latest/files/d/file-0) = earlier; quorumfs get d/file-2 | cmp - vault/latest/files/d/file-2
        test $(ls -d vault/2* | wc -l) = 2; quorumfs backup verify vault
        echo later | quorumfs put - d/file-0; quorumfs backup run vault; test $(cat vault/2*/files/d/file-0) = later");
    assert_eq!(
        said.matches("skipped /d/file-0, so the backup keeps").count(),
        2,
        "{said}"
    );
}

#[test]
fn second_cluster_is_a_durable_destination() {
    let sandbox = Sandbox::heavy("backup-second-cluster");
    let [first, second] =
        ["first", "second"].map(|name| Cluster::builder(&sandbox).name(name).nodes(1).start());
    let source = first.mount_by_default();
    let mut target = second.mount_by_default();
    let size = TreeSize { files: 1, bytes: 1 };
    tree::make(&source.path("tree"), size, &mut Random::announced());
    let places = format!(
        "m={} d={}/vault",
        source.directory().display(),
        target.directory().display()
    );
    let run = |text: &str| script(&sandbox, &first, &format!("{places}; {text}"));
    run("find $m -type s -delete; head -c 3M /dev/urandom >$m/image; set_up $d; quorumfs backup run vault; cp -a $m before
        fallocate -p -o 9 -l 1M $m/image; edit $m/image 2000000 changed; mv $m/tree $m/moved; echo new >$m/new; received_below 100000");
    // Anything that the run has left uncommitted is lost.
    target.kill();
    let again = second.mount();
    run(&format!(
        "d={}/vault; same $m $d/latest/files; same before $(ls -d $d/2* | head -1)/files; quorumfs backup verify $d
        quorumfs backup restore $d restored; same $m restored
        quorumfs snapshot send $(quorumfs snapshot create own) --to plain; export QUORUMFS_NODE={}; quorumfs snapshot create other
        fails 'another filesystem' quorumfs snapshot send other --to plain; same $m plain/files
        quorumfs snapshot send other --to plain --accept-other-filesystem; test $(ls plain/files) = vault",
        again.directory().display(),
        second.http(1).address()
    ));
}

#[test]
fn side_file_restores_privileged_metadata() {
    on_mount(
        "backup-side-file",
        include_str!("transfer/side_file_restores_privileged_metadata.sh"),
    );
}

/// Runs `text` with a cluster of one node that is mounted at `$m`.
#[track_caller]
pub(super) fn on_mount(name: &str, text: &str) -> String {
    let sandbox = Sandbox::light(name);
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    script(
        &sandbox,
        &cluster,
        &format!("m={}; {text}", mount.directory().display()),
    )
}

#[test]
fn generations_follow_metadata() {
    on_mount(
        "backup-metadata",
        include_str!("transfer/generations_follow_metadata.sh"),
    );
}

#[test]
fn limits_of_ext4_stop_nothing() {
    let said = on_mount(
        "backup-ext4",
        include_str!("transfer/limits_of_ext4_stop_nothing.sh"),
    );
    assert_eq!(said.matches("cannot store all metadata").count(), 1, "{said}");
}

#[test]
fn long_paths_are_backed_up() {
    on_mount(
        "backup-long",
        include_str!("transfer/long_paths_are_backed_up.sh"),
    );
}

#[test]
fn ntfs_skips_only_rejected_names() {
    on_mount(
        "backup-ntfs",
        include_str!("transfer/ntfs_skips_only_rejected_names.sh"),
    );
}

#[test]
fn colliding_name_replaces_nothing() {
    on_mount(
        "backup-collision",
        r#"truncate -s 16M image; mkntfs -FQq image; mkdir disk; lowntfs-3g -o ignore_case image disk; trap 'umount -l disk' EXIT
        send() { quorumfs snapshot send $(quorumfs snapshot create $1) --to disk/plain; }
        echo small >$m/a; mkdir $m/d; send one; echo capital >$m/A; mkdir $m/D; touch $m/D/file
        fails collides send two; grep small disk/plain/files/a; test ! -e disk/plain/files/d/file
        rm -r $m/a $m/d; send three; grep capital disk/plain/files/A; test -e disk/plain/files/D/file"#,
    );
}

/// sshfs hides link counts, and applies the metadata of a symbolic link to its target.
#[test]
fn sshfs_changes_no_earlier_generation() {
    on_mount(
        "backup-sshfs",
        include_str!("transfer/sshfs_changes_no_earlier_generation.sh"),
    );
}

#[test]
fn adopted_backup_resumes_and_stays_unchanged() {
    on_mount(
        "backup-adopted",
        include_str!("transfer/adopted_backup_resumes_and_stays_unchanged.sh"),
    );
}

#[test]
fn restore_adds_no_old_log_beside_a_newer_file() {
    on_mount(
        "backup-old-log",
        "mkdir $m/db.index; for name in db-wal db db-shm db.index/a dbase same same-wal; do echo old >$m/$name; done
        set_up vault; quorumfs backup run vault; mkdir copy; echo newer >copy/db; cp -p $m/same copy
        fails 'outdated log' quorumfs backup restore vault copy; test $(ls copy | paste -sd,) = db,dbase,same,same-wal
        quorumfs backup restore vault copy/db-wal --only db-wal; grep old copy/db-wal
        quorumfs backup restore vault copy --overwrite; same $m copy",
    );
}

#[test]
fn restore_destroys_nothing() {
    on_mount(
        "backup-careful-restore",
        include_str!("transfer/restore_destroys_nothing.sh"),
    );
}

/// `meanwhile FILE COMMAND ARGUMENTS...` restores, and runs the command when the restore opens the file.
const MEANWHILE: &str = r#"meanwhile() { python3 -c '
import fcntl, signal, subprocess, sys
signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGIO])
with open(sys.argv[1]) as wire:
    fcntl.fcntl(wire, fcntl.F_SETLEASE, fcntl.F_WRLCK)
    restore = subprocess.Popen(["quorumfs", "backup", "restore", *sys.argv[3:]])
    signal.sigwait([signal.SIGIO])
    code = subprocess.call(sys.argv[2], shell=True)
sys.exit(restore.wait() or code)' "$@"; }
"#;

#[test]
fn restore_lifts_no_block() {
    let text = r#"name=user.s3.public-access-block
        block() { setfattr -n $name -v "<PublicAccessBlockConfiguration><BlockPublicAcls>$2</BlockPublicAcls></PublicAccessBlockConfiguration>" $m/$1; }
        mkdir -p $m/site $m/gone $m/opened; echo text >$m/gone/file; block gone true; block opened true
        quorumfs public add site; set_up vault; quorumfs backup run vault
        block site true; chmod 750 $m/site; block opened false; rm -r $m/gone
        meanwhile vault/latest/files/gone/file "getfattr -n $name $m/gone && getfattr -n $name $m/opened | grep true" vault --overwrite
        for bucket in site gone opened; do getfattr -n $name $m/$bucket | grep true; done; test $(stat -c %a $m/site) != 750"#;
    on_mount("backup-block", &format!("{MEANWHILE}{text}"));
}

#[test]
fn file_that_stays_keeps_its_log() {
    let text = r#"echo old >$m/table; set_up vault; quorumfs backup run vault; echo newer >$m/table; echo log >$m/log; sync $m
        fails 'has changed since' meanwhile vault/latest/files/table "echo more >>$m/table; sync $m/table" vault --overwrite --delete
        grep more $m/table; test -e $m/log"#;
    on_mount("backup-busy-file", &format!("{MEANWHILE}{text}"));
}

#[test]
fn hard_links_hinder_no_restore() {
    on_mount(
        "backup-restore-links",
        "mkdir $m/tight; echo text >$m/one; ln $m/one $m/two; head -c 3M /dev/urandom >$m/tight/one; ln $m/tight/one $m/tight/two
        sync $m; quorumfs quota set tight --bytes 4MiB; set_up vault; quorumfs backup run vault
        mv $m/two $m/renamed; flip $m/tight/one; sync $m
        quorumfs backup restore vault --overwrite --delete; same $m vault/latest/files",
    );
}

#[test]
fn repeat_completes_excluded_directory() {
    on_mount(
        "backup-restore-excluded",
        "mkdir $m/vm; echo text >$m/vm/image; set_up vault; quorumfs backup run vault; quorumfs snapshot exclude vm; quorumfs backup run vault
        mv vault/latest/files/vm/image image; fails 'missing from the backup' quorumfs backup restore vault --to copy
        mv image vault/latest/files/vm/image; quorumfs backup restore vault --to copy; grep text $m/copy/vm/image
        quorumfs backup restore vault --to copy 2>&1 | grep 'skipped /copy/vm'",
    );
}

#[test]
fn copy_names_its_closed_parent() {
    on_mount(
        "backup-restore-guard",
        "mkdir -p $m/home/docs; chmod 700 $m/home; set_up vault; quorumfs backup run vault
        quorumfs backup restore vault --only home/docs --to copy 2>&1 | grep '/home keeps other users out'
        quorumfs backup restore vault --only home/docs --to home/copy 2>said; test ! -s said",
    );
}

#[test]
fn unfinished_restore_keeps_its_generation() {
    on_mount(
        "backup-restore-unfinished",
        include_str!("transfer/unfinished_restore_keeps_its_generation.sh"),
    );
}

#[test]
fn half_restored_generation_finishes_no_restore() {
    on_mount(
        "backup-restore-half",
        "mkdir $m/team; echo one >$m/team/one; echo two >$m/team/two; set_up vault; quorumfs backup run vault
        first=$(readlink vault/latest); rm -r $m/team
        mv vault/$first/files/team/two two; fails abandon quorumfs backup restore vault --only team; mv two vault/$first/files/team
        quorumfs backup run vault; fails 'was unfinished' quorumfs backup restore vault
        fails 'was unfinished' quorumfs backup restore vault --only team --generation $(readlink vault/latest)
        quorumfs backup run vault; quorumfs backup restore vault --only team; grep two $m/team/two",
    );
}

#[test]
fn local_restore_keeps_its_generation() {
    on_mount(
        "backup-restore-local-generation",
        include_str!("transfer/local_restore_keeps_its_generation.sh"),
    );
}

#[test]
fn user_repeats_restore_of_read_only_directory() {
    on_mount(
        "backup-restore-read-only",
        "mkdir $m/closed; echo one >$m/closed/one; chmod 555 $m/closed; set_up vault; quorumfs backup run vault
        chown -R 1234:1234 vault; install -d -o 1234 home
        restore() { QUORUMFS_BACKUP_STATE=home/state setpriv --reuid 1234 --regid 1234 --clear-groups quorumfs backup restore ./vault home/copy; }
        restore; rm home/copy/closed/one; restore; grep one home/copy/closed/one; test $(stat -c %a home/copy/closed) = 555",
    );
}

#[test]
fn restore_ends_only_the_webdav_locks_in_its_way() {
    on_mount(
        "backup-restore-webdav",
        r#"echo old >$m/draft; echo old >$m/other; set_up vault; quorumfs backup run vault; echo new >$m/other; sync $m
        curl -sf -X LOCK -d '<lockinfo xmlns="DAV:"><lockscope><exclusive/></lockscope><locktype><write/></locktype></lockinfo>' \
            ${QUORUMFS_NODE%%,*}/dav/draft
        quorumfs backup restore vault --overwrite; grep old $m/other
        save() { curl -s -o /dev/null -w '%{http_code}' -X PUT -d saved ${QUORUMFS_NODE%%,*}/dav/draft; }
        echo new >$m/draft; sync $m; quorumfs backup restore vault --overwrite --dry-run >said 2>&1
        grep 'would end the WebDAV lock of an anonymous client on /draft' said; test $(save) = 423
        quorumfs backup restore vault --overwrite 2>said; grep old $m/draft
        grep 'ended the WebDAV lock of an anonymous client on /draft' said; test $(save) -lt 300"#,
    );
}

#[test]
fn no_restore_replaces_a_file_in_use() {
    on_mount(
        "backup-restore-in-use",
        include_str!("transfer/no_restore_replaces_a_file_in_use.sh"),
    );
}

#[test]
fn failed_database_gets_no_old_log() {
    on_mount(
        "backup-restore-failed-database",
        "for name in db db-wal db.log; do echo old >$m/$name; done; set_up vault; quorumfs backup run vault
        echo new >$m/db; echo new >$m/db.log; rm $m/db-wal; flip vault/latest/files/db
        fails 'outdated log' quorumfs backup restore vault --overwrite; grep new $m/db; grep new $m/db.log; test ! -e $m/db-wal",
    );
}
