//! Programs that ask more of a filesystem than files with bytes: each does its usual work in a mount.

use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::time::Instant;

use quorumfs_tests::environment::{HANG, scaled, tool, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::shell::{run, shell_fails};
use quorumfs_tests::{Cluster, Sandbox, posix, shell};

/// An unprivileged user.
const USER: &str = "setpriv --reuid=1234 --regid=1234 --clear-groups";

#[test]
fn cp_of_a_large_file_shares_its_content() {
    let sandbox = Sandbox::light("cp-large");
    let cluster = Cluster::start(&sandbox);
    let (mount, other) = (cluster.mount(), cluster.mount());
    let bytes = scaled(256 << 20);
    let (original, copy) = (mount.path("original"), mount.path("copy"));
    shell(&format!(
        "head -c {bytes} /dev/urandom >'{0}'; echo end >>'{0}'",
        original.display()
    ));
    // The third copy may come later.
    cluster.wait_at_rest();
    let held_bytes = || cluster.recovery_status(1).expect("recovery status").held_bytes;
    let before = held_bytes();
    let start = Instant::now();
    shell(&format!("cp '{}' '{}'", original.display(), copy.display()));
    eprintln!("measured: {} MiB copied in {:?}", bytes >> 20, start.elapsed());
    assert!(
        held_bytes() < before + (1 << 20),
        "the nodes hold the content twice"
    );
    shell(&format!(
        "cmp '{0}/original' '{0}/copy'",
        other.directory().display()
    ));
    // They are two files. (Of random bytes, one in 256 would be the new one already.)
    shell(&format!(
        "printf x | dd of='{}' bs=1 seek={bytes} conv=notrunc status=none",
        copy.display()
    ));
    shell(&format!(
        "cmp -l '{}' '{}' | wc -l | grep -qx 1",
        original.display(),
        copy.display()
    ));
    fs::remove_file(&original).expect("remove");
    let sum = |path: &Path| shell(&format!("sha256sum <'{}'", path.display()));
    assert_eq!(sum(&copy), sum(&other.path("copy")));
    mount.unmount();
    other.unmount();
}

#[test]
fn fallocate_makes_holes_and_room() {
    let sandbox = Sandbox::light("fallocate");
    let cluster = Cluster::start(&sandbox);
    let (mount, other) = (cluster.mount(), cluster.mount());
    let (file, local) = (mount.path("file"), sandbox.path("file"));
    for path in [&file, &local] {
        shell(&format!(
            "seq 2000000 >'{0}'
             fallocate --punch-hole --offset 5000 --length 3000000 '{0}'
             fallocate --zero-range --offset 4000001 --length 100000 '{0}'
             fallocate --zero-range --offset 15000000 --length 1000000 '{0}'
             fallocate --length 20000000 '{0}'
             fallocate --keep-size --length 30000000 '{0}'
             printf end >>'{0}'",
            path.display()
        ));
    }
    shell(&format!("cmp '{}' '{}'", file.display(), local.display()));
    shell(&format!(
        "cmp '{}' '{}'",
        other.path("file").display(),
        local.display()
    ));
    let allocated = fs::metadata(&file).expect("stat").blocks() * 512;
    // Up to the end of the file, also where there were holes.
    assert!((20_000_000..20_100_000).contains(&allocated), "{allocated} bytes");
    let refused = shell_fails(&format!(
        "fallocate --length 100P '{}'",
        mount.path("huge").display()
    ));
    assert!(
        refused.contains("No space left") || refused.contains("too large"),
        "{refused}"
    );
    mount.unmount();
    other.unmount();
}

#[test]
fn reading_a_file_moves_its_atime_once() {
    let sandbox = Sandbox::light("atime");
    let cluster = Cluster::start(&sandbox);
    let (mount, other) = (
        cluster.mount(),
        cluster.mount_with(MountOptions::options("noatime")),
    );
    let atime = |path: &Path| fs::metadata(path).expect("stat").atime_nsec();
    let file = mount.path("file");
    fs::write(&file, "content").expect("write");
    let (there, written) = (other.path("file"), atime(&file));
    assert_eq!(fs::read(&there).expect("read"), b"content");
    assert_eq!(atime(&file), written);
    posix::open_uncached(&file);
    fs::read(&file).expect("read");
    let moved = atime(&file);
    assert_ne!(moved, written);
    posix::open_uncached(&file);
    fs::read(&file).expect("read");
    assert_eq!(atime(&file), moved);
    mount.unmount();
    other.unmount();
    let later = cluster.mount();
    assert_eq!(atime(&later.path("file")), moved, "the mount told the cluster");
    later.unmount();
}

#[test]
fn access_control_lists_are_enforced_inherited_and_copied() {
    if tool("setfacl").is_none() {
        return;
    }
    let sandbox = Sandbox::light("acl");
    let cluster = Cluster::start(&sandbox);
    let (mount, other) = (cluster.mount(), cluster.mount());
    let (here, there) = (mount.directory().display(), other.directory().display());
    shell(&format!(
        "cd '{here}'; umask 077; chmod 755 .; mkdir team; chmod 750 team; echo secret >team/old
         setfacl -m u:1234:rwx,d:u:1234:rw,d:g::r,d:o::- team"
    ));
    // `team` is open to the user now, `old` is not, and what is created there is.
    shell(&format!(
        "cd '{there}'; getfacl -cn team | grep -qx 'default:user:1234:rw-'
         umask 077; echo shared >team/new; mkdir team/below
         {USER} cat team/new | grep -qx shared
         {USER} sh -c 'echo more >>team/new'
         getfacl -cn team/below | grep -qx 'default:user:1234:rw-'
         test $(stat -c %a team/new) = 660"
    ));
    shell_fails(&format!("{USER} cat '{there}/team/old'"));
    // What the first mount takes away is gone on the second at once.
    shell(&format!("chmod 600 '{here}/team/new'"));
    shell_fails(&format!("{USER} cat '{there}/team/new'"));
    shell(&format!(
        "cd '{here}'; getfacl -cnp team/new | grep -q 'user:1234:rw-.*#effective:---'
         rsync -aAX team/ copy/; (cd team; getfacl -nR .) >'{0}/one'; (cd copy; getfacl -nR .) >'{0}/two'
         cmp '{0}/one' '{0}/two'
         setfacl -b team/new; test \"$(getfacl -c team/new | grep -c user)\" = 1",
        sandbox.make_folder("lists").display()
    ));
    // An upload replaces the file, and keeps who may use it.
    shell(&format!(
        "cd '{here}'; setfacl -m u:1234:rw team/old; getfacl -n team/old >'{0}'",
        sandbox.path("before").display()
    ));
    for size in [10, 3_000_000] {
        cluster
            .http(1)
            .post("/upload/team/old", "x".repeat(size))
            .expect(&[201]);
        shell(&format!(
            "cd '{here}'; getfacl -n team/old | cmp - '{}'",
            sandbox.path("before").display()
        ));
    }
    mount.unmount();
    other.unmount();
}

/// Opens a file and a directory by their handles, after the kernel has forgotten both, as a file server does
/// (name_to_handle_at(2)).
const OPEN_BY_HANDLE: &str = "import ctypes, os, sys\n\
    libc = ctypes.CDLL(None, use_errno=True)\n\
    class Handle(ctypes.Structure):\n\
    \x20   _fields_ = [('bytes', ctypes.c_uint), ('type', ctypes.c_int), ('handle', ctypes.c_ubyte * 128)]\n\
    def checked(result):\n\
    \x20   if result < 0: raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))\n\
    \x20   return result\n\
    def handle(name):\n\
    \x20   found, mount = Handle(bytes=128), ctypes.c_int()\n\
    \x20   checked(libc.name_to_handle_at(-100, name.encode(), ctypes.byref(found), ctypes.byref(mount), 0))\n\
    \x20   return found\n\
    os.chdir(sys.argv[1])\n\
    handles = handle('d/file'), handle('d')\n\
    open('/proc/sys/vm/drop_caches', 'w').write('2')\n\
    here = os.open('.', os.O_RDONLY)\n\
    file, directory = (checked(libc.open_by_handle_at(here, ctypes.byref(one), os.O_RDONLY)) for one in handles)\n\
    print(os.read(file, 100).decode(), *os.listdir(directory))\n";

#[test]
fn a_file_can_be_opened_by_its_handle() {
    let sandbox = Sandbox::light("handles");
    let cluster = Cluster::start(&sandbox);
    let mount = cluster.mount();
    fs::create_dir(mount.path("d")).expect("mkdir");
    fs::write(mount.path("d/file"), "content").expect("write");
    let script = sandbox.path("open.py");
    fs::write(&script, OPEN_BY_HANDLE).expect("write the script");
    let said = shell(&format!(
        "python3 '{}' '{}'",
        script.display(),
        mount.directory().display()
    ));
    assert_eq!(said, "content file\n");
    mount.unmount();
}

/// How many transactions were acknowledged, as pgbench says.
fn processed(said: &str) -> u64 {
    let count = said
        .lines()
        .find_map(|line| line.strip_prefix("number of transactions actually processed: "));
    let count = count.and_then(|count| count.split('/').next()?.parse().ok());
    count.unwrap_or_else(|| panic!("no count in: {said}"))
}

/// PostgreSQL's own checks of what it has on the disk are strict, and it panics when fsync fails.
#[test]
fn postgresql_does_not_notice_that_the_leader_dies() {
    let programs = fs::read_dir("/usr/lib/postgresql")
        .ok()
        .and_then(|versions| versions.flatten().map(|version| version.path().join("bin")).max())
        .expect("PostgreSQL is missing: scripts/test.sh installs it");
    let sandbox = Sandbox::heavy("pg");
    let cluster = Cluster::start_for_faults(&sandbox);
    let mount = cluster.mount();
    let (data, socket) = (mount.path("data"), sandbox.make_folder("s"));
    shell(&format!(
        "mkdir '{0}'; chown postgres '{0}' '{1}'; chmod 700 '{0}'",
        data.display(),
        socket.display()
    ));
    let as_postgres = |command: &str| {
        format!(
            "cd /; PATH='{}':$PATH; export PATH PGHOST='{}'; setpriv --reuid=postgres --regid=postgres --clear-groups {command}",
            programs.display(),
            socket.display()
        )
    };
    let control = |command: &str| {
        let options = format!("-k {} -c listen_addresses=", socket.display());
        as_postgres(&format!(
            "pg_ctl -s -w -t 120 -D '{}' -l '{}/log' -o '{options}' {command}",
            data.display(),
            socket.display()
        ))
    };
    shell(&as_postgres(&format!(
        "initdb -k -A trust -D '{}' >/dev/null",
        data.display()
    )));
    shell(&control("start"));
    shell(&as_postgres("pgbench -i -q postgres 2>/dev/null >/dev/null"));
    let transactions = || -> u64 {
        let count = as_postgres("psql -Atc 'select count(*) from pgbench_history' postgres");
        shell(&count).trim().parse().expect("a number")
    };
    let leader = cluster.leader();
    let bench = as_postgres("pgbench -n -c 4 -T 15 postgres 2>&1");
    let said = std::thread::scope(|scope| {
        let working = scope.spawn(|| shell(&bench));
        wait_for("transactions", HANG, || transactions() > 0);
        cluster.kill(leader);
        working.join().expect("pgbench")
    });
    eprintln!("measured: {said}");
    assert!(said.contains("number of failed transactions: 0"), "{said}");
    // As when its machine fails in the middle of its work: what PostgreSQL finds again is what it was told to be on the disk.
    let postmaster = shell(&format!("head -n 1 '{}/postmaster.pid'", data.display()));
    let (postmaster, directory) = (postmaster.trim(), mount.directory().to_path_buf());
    let cut_short = std::thread::scope(|scope| {
        let working = scope.spawn(|| run(&as_postgres("pgbench -n -c 4 -T 120 postgres 2>&1")));
        wait_for("more transactions", HANG, || {
            transactions() > processed(&said) + 100
        });
        drop(mount);
        let output = working.join().expect("pgbench");
        String::from_utf8_lossy(&output.stdout).into_owned()
    });
    shell(&format!(
        "kill -QUIT {postmaster} 2>/dev/null || true
         while grep -qs '^State:.[^Z]' /proc/{postmaster}/status; do sleep 0.1; done"
    ));
    let mount = cluster.mount_with(MountOptions::at(&directory));
    // Their process id may still be taken: by one that ended and that nobody has waited for.
    shell(&format!(
        "rm -f '{}/postmaster.pid' '{}'/.s.PGSQL.*",
        data.display(),
        socket.display()
    ));
    shell(&control("start"));
    let (acknowledged, kept) = (processed(&said) + processed(&cut_short), transactions());
    assert!(kept >= acknowledged, "{kept} of {acknowledged} transactions");
    let balances =
        "select (select sum(delta) from pgbench_history) = (select sum(abalance) from pgbench_accounts)";
    assert_eq!(
        shell(&as_postgres(&format!("psql -Atc '{balances}' postgres"))),
        "t\n"
    );
    shell(&control("-m fast stop"));
    shell(&as_postgres(&format!(
        "pg_checksums --check -D '{}' >/dev/null",
        data.display()
    )));
    cluster.start_node(leader);
    mount.unmount();
}
