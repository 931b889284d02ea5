//! Runs real applications that need more from a filesystem than plain reads and writes.

use std::fs::{self, File, FileTimes, Permissions};
use std::io::Write as _;
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::time::{Duration, SystemTime};

use quorumfs_memory::MemoryCluster;
use quorumfs_tests::environment::wait_for;
use quorumfs_tests::shell;
use quorumfs_tests::shell::run;

use super::{Mounting as _, TestMount};

#[test]
fn an_overlay_filesystem_can_write_here() {
    let outside = tempfile::tempdir().expect("make a folder");
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let lower = outside.path().join("lower");
    let merged = outside.path().join("merged");
    shell(&format!(
        "mkdir '{0}'; cd '{0}'; mkdir -p ../merged d/e; echo one >d/one; echo two >two; echo three >d/e/three",
        lower.display()
    ));
    let layers = |inner: &str| {
        format!(
            "mkdir -p '{0}/upper' '{0}/work'
             mount -t overlay overlay -o 'lowerdir={1},upperdir={0}/upper,workdir={0}/work' '{2}'
             trap \"umount '{2}'\" EXIT; cd '{2}'; {inner}; cd /",
            mount.directory().display(),
            lower.display(),
            merged.display()
        )
    };
    shell(&layers(
        "rm two; mv d/one d/moved; echo 4 >>d/e/three; mkdir new; ln d/moved new/link; rm -r d/e; mkdir d/e; echo n >d/e/n",
    ));
    let names = shell(&layers("find . | sort"));
    assert_eq!(names, ".\n./d\n./d/e\n./d/e/n\n./d/moved\n./new\n./new/link\n");
    mount.unmount();
}

#[test]
fn git_collects_garbage_on_one_mount_while_the_other_commits() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let other = cluster.mount();
    // By default, git waits only 100 ms for the lock on a ref.
    let git = "git -c user.name=a -c user.email=a@b -c gc.auto=0 \
               -c core.filesRefLockTimeout=60000 -c core.packedRefsTimeout=60000 -C";
    shell(&format!("git init -q '{}'", mount.path("r").display()));
    // On any filesystem, gc may remove the empty directory that git has just made for an object. No other
    // error is excused.
    let again = r#"again() { until said=$("$@" 2>&1); do case $said in
        *"unable to create temporary file: No such file"*) ;; *) echo "$said" >&2; exit 1 ;; esac; done; printf %s "$said" >&2; }"#;
    let commits = format!(
        "{again}
         for n in $(seq 25); do echo $n >'{0}'/f$((n % 7)); again {git} '{0}' add . ; again {git} '{0}' commit -qm $n; done",
        mount.path("r").display()
    );
    std::thread::scope(|scope| {
        let committing = scope.spawn(|| shell(&commits));
        let repository = other.path("r");
        while !committing.is_finished() {
            // This fails while the repository is empty, and when the other process holds the lock on a ref.
            let _ = run(&format!("{git} '{}' gc -q", repository.display()));
        }
        committing.join().expect("commits");
    });
    for place in [mount.path("r"), other.path("r")] {
        let place = place.display();
        assert_eq!(shell(&format!("{git} '{place}' rev-list --count HEAD")), "25\n");
        shell(&format!(
            "{git} '{place}' fsck --no-progress --full; test -z \"$({git} '{place}' status -s)\""
        ));
    }
    mount.unmount();
    other.unmount();
}

/// Deliver as in maildir(5): write to `tmp`, then link into `new`. The reader moves messages to `cur`.
#[test]
fn mail_delivered_on_one_mount_is_fetched_once_on_the_other() {
    const MESSAGES: usize = 200;
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    let other = cluster.mount();
    let mail = mount.path("mail");
    shell(&format!("mkdir -p '{0}/tmp' '{0}/new' '{0}/cur'", mail.display()));
    let deliver = |number: usize| {
        let name = format!("{number}.host");
        let temporary = mail.join("tmp").join(&name);
        fs::write(&temporary, format!("message {number}\n").repeat(number + 1)).expect("write");
        fs::hard_link(&temporary, mail.join("new").join(&name)).expect("deliver");
        fs::remove_file(temporary).expect("unlink");
    };
    std::thread::scope(|scope| {
        scope.spawn(|| (0..MESSAGES).for_each(deliver));
        let new = other.path("mail/new");
        let current = other.path("mail/cur");
        let mut fetched = 0;
        wait_for("all messages", Duration::from_secs(60), || {
            for entry in fs::read_dir(&new).expect("list").flatten() {
                let name = entry.file_name().into_string().expect("text");
                let kept = current.join(format!("{name}:2,S"));
                fs::rename(entry.path(), &kept).expect("fetch");
                let number = name.split('.').next().expect("a number");
                let text = fs::read_to_string(kept).expect("read");
                let expected = number.parse::<usize>().expect("a number") + 1;
                assert_eq!(text.matches(&format!("message {number}\n")).count(), expected);
                fetched += 1;
            }
            fetched == MESSAGES
        });
    });
    assert_eq!(fs::read_dir(mail.join("cur")).expect("list").count(), MESSAGES);
    mount.unmount();
    other.unmount();
}

#[test]
fn cargo_builds_in_a_mount() {
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    shell(&format!(
        "cd '{}'; export CARGO_TARGET_DIR=target; cargo new -q --vcs none --lib one; cargo new -q --vcs none two; cd two
         cargo add -q --offline --path ../one; echo 'fn main() {{ println!(\"{{}}\", one::add(3, 4)) }}' >src/main.rs
         cargo build -q --offline; ./target/debug/two | grep -qx 7
         echo '// changed' >>src/main.rs; cargo run -q --offline | grep -qx 7
         cargo test -q --offline --workspace >/dev/null",
        mount.directory().display()
    ));
    mount.unmount();
}

/// In WAL mode SQLite needs a shared mapping, so only one mount can use the database at a time. The last
/// process on that mount checkpoints all rows into the database.
const INSERT_WITH_WAL: &str = "import sqlite3, sys\n\
    db = sqlite3.connect(sys.argv[1])\n\
    assert db.execute('pragma journal_mode=wal').fetchone() == ('wal',)\n\
    with db: db.execute('create table if not exists t (row)')\n\
    for row in range(5):\n\
    \x20   with db: db.execute('insert into t values (?)', (row,))\n\
    print(*db.execute('select count(*) from t').fetchone(), *db.execute('pragma integrity_check').fetchone())\n";

#[test]
fn p5_sqlite_in_wal_mode_goes_from_mount_to_mount() {
    let outside = tempfile::tempdir().expect("make a folder");
    let cluster = MemoryCluster::new();
    let mounts = [cluster.mount(), cluster.mount()];
    let script = outside.path().join("insert.py");
    fs::write(&script, INSERT_WITH_WAL).expect("write the script");
    for turn in 1..=10 {
        let name = mounts[turn % 2].path("rows.db");
        let said = shell(&format!("python3 '{}' '{}'", script.display(), name.display()));
        assert_eq!(said, format!("{} ok\n", 5 * turn));
    }
    mounts.into_iter().for_each(TestMount::unmount);
}

#[test]
fn an_extracted_file_costs_one_entry() {
    const FILES: u64 = 500;
    let cluster = MemoryCluster::new();
    let mount = cluster.mount();
    // Each command is one entry of the log.
    let entries = || cluster.commands.lock().len();
    fs::create_dir(mount.path("tree")).expect("mkdir");
    let long_ago = FileTimes::new().set_modified(SystemTime::UNIX_EPOCH + Duration::from_secs(1_000_000_000));
    let extract = |number: u64| {
        let mut file = File::create_new(mount.path(format!("tree/{number}"))).expect("create");
        file.write_all(&[number as u8; 3000]).expect("write");
        file.set_times(long_ago).expect("utimens");
        fchown(&file, Some(1000), Some(1000)).expect("chown");
        file.set_permissions(Permissions::from_mode(0o640))
            .expect("chmod");
    };
    // The first ones make the mount take a write lease on the directory, and inodes for later files.
    (0..20).for_each(extract);
    let entries_before = entries();
    (20..20 + FILES).for_each(extract);
    let logged = (entries() - entries_before) as f64 / FILES as f64;
    eprintln!("measured: one extracted file: {logged:.2} entries");
    assert!(logged <= 1.2, "{logged} entries for each file");
    mount.unmount();
}
