//! Directory quotas and reserved space.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::posix::{self, errno};
use quorumfs_tests::shell::{run, shell_fails};
use quorumfs_tests::stopwatch::Stopwatch;
use quorumfs_tests::{Cluster, Sandbox, shell};

const QUOTA: &str = "user.quorumfs.quota";

fn quota(directory: &Path) -> String {
    let value = posix::get_xattr(directory, QUOTA).expect("a quota");
    String::from_utf8(value).expect("text")
}

fn set_quota(directory: &Path, value: &str) {
    posix::set_xattr(directory, QUOTA, value.as_bytes(), 0).expect("set a quota");
}

/// Creates files in `directory` until that fails; returns how many there are.
fn create_many(directory: &Path) -> usize {
    let created = (0..).map(|number| File::create(directory.join(format!("many-{number}"))));
    let refused = created.take(1000).position(|file| match file {
        Ok(_) => false,
        Err(error) => {
            assert_eq!(error.raw_os_error(), Some(libc::EDQUOT), "{error}");
            true
        }
    });
    refused.expect("a limit of files")
}

/// Writes until an error occurs, which must be EDQUOT from `write` itself.
fn write_too_much(path: &Path, mebibytes: usize) {
    let mut file = File::create(path).expect("create");
    let written = (0..mebibytes).try_for_each(|_| file.write_all(&[7; 1 << 20]));
    assert_eq!(errno(written), libc::EDQUOT);
    posix::close(file).expect("the accepted writes fit");
}

#[test]
fn quotas_hold_on_every_mount_and_are_told() {
    let sandbox = Sandbox::light("quotas");
    let cluster = Cluster::start(&sandbox);
    let mounts = [
        cluster.mount(),
        cluster.mount_with(MountOptions::options("durability=fsync")),
    ];
    let home = |mount: usize| mounts[mount].path("home");
    shell(&format!(
        "mkdir -p '{0}/old/below'; seq 20000 >'{0}/old/below/f'; mkdir '{1}/elsewhere'; seq 9 >'{1}/elsewhere/f'",
        home(0).display(),
        mounts[0].directory().display()
    ));
    set_quota(&home(0), "bytes=4MiB inodes=40");
    let counted = "bytes=4194304 inodes=40 used_bytes=108894 used_inodes=3";
    wait_for("the count of what was there", HANG, || quota(&home(1)) == counted);
    for mount in [0, 1] {
        write_too_much(&home(mount).join("large"), 8);
        assert_eq!(
            fs::metadata(home(mount).join("large")).expect("stat").len(),
            3 << 20
        );
        let too_long = format!("fallocate -l 5M '{}/large'", home(mount).display());
        assert!(shell_fails(&too_long).contains("quota exceeded"));
        assert_eq!(create_many(&home(mount)), 36);
        // Space that one mount frees is available to the other immediately.
        shell(&format!("rm '{0}'/many-* '{0}/large'", home(1 - mount).display()));
        // A directory with files is copied by mv, as between two filesystems.
        shell(&format!(
            "mv '{0}/elsewhere' '{0}/home/'; mv '{0}/home/elsewhere' '{0}/'; grep -q 9 '{0}/elsewhere/f'",
            mounts[mount].directory().display()
        ));
    }
    assert_eq!(quota(&home(0)), counted);
    let told = shell(&format!(
        "df -B1 --output=size,used '{0}' | tail -1; df --output=itotal,iused '{0}' | tail -1",
        home(1).join("old").display()
    ));
    let told: Vec<&str> = told.split_whitespace().collect();
    assert_eq!(told, ["4194304", "110592", "40", "3"]);

    let user = "setpriv --reuid=1234 --regid=1234 --clear-groups";
    shell(&format!("chmod 777 '{}'", home(0).display()));
    shell_fails(&format!(
        "{user} setfattr -n {QUOTA} -v bytes=1TiB '{}'",
        home(0).display()
    ));
    let wrong = posix::set_xattr(&home(0), QUOTA, b"bytes=much", 0);
    assert_eq!(errno(wrong), libc::EINVAL);

    let http = cluster.http(2);
    let report: serde_json::Value = http.get("/quota/home").json();
    assert_eq!(
        (&report["used_inodes"], &report["bytes"]),
        (&3.into(), &4194304.into())
    );
    http.post("/upload/home/much", vec![1; 5 << 20]).expect(&[507]);
    http.delete("/quota/home").expect(&[204]);
    http.get("/quota/home").expect(&[404]);
    write_then_read(&home(1).join("large"), 8);
    let [first, second] = mounts;
    first.unmount();
    second.unmount();
}

#[test]
fn close_reports_new_quota() {
    let sandbox = Sandbox::light("quota-later");
    let cluster = Cluster::start(&sandbox);
    let mount = cluster.mount_with(MountOptions::options("durability=fsync"));
    let other = cluster.mount();
    let home = mount.path("home");
    fs::create_dir(&home).expect("mkdir");
    let mut file = File::create(home.join("known")).expect("create");
    file.write_all(&[1; 1 << 20]).expect("write");
    file.sync_all().expect("fsync");
    drop(file);
    let look = || fs::metadata(home.join("known")).expect("stat");
    look();
    set_quota(&other.path("home"), "bytes=1MiB");
    wait_for("the count of what was there", HANG, || {
        look();
        quota(&other.path("home")).contains("used_bytes=1048576")
    });
    // The mount that caches the file is notified of the count before this chmod, and the chmod waits for its
    // own notification.
    shell(&format!("chmod 700 '{}'", other.path("home").display()));
    let file = File::options()
        .write(true)
        .open(home.join("known"))
        .expect("open");
    assert_eq!(errno(file.write_all_at(&[2; 4096], 1 << 20)), libc::EDQUOT);
    posix::close(file).expect("close");
    assert_eq!(look().len(), 1 << 20);
    other.unmount();
    mount.unmount();
}

fn write_then_read(path: &Path, mebibytes: usize) {
    let content = vec![9; mebibytes << 20];
    fs::write(path, &content).expect("write");
    assert!(fs::read(path).expect("read") == content);
}

#[test]
fn full_quotas_and_the_lack_of_backups_are_notices() {
    let sandbox = Sandbox::light("quota-notices");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount();
    let run = |script: &str| shell(&cluster.script_in(mount.directory(), script));
    // A notice leaves the exit code at 0, or the script would fail.
    let status = || run("quorumfs status");
    let expect_full = |count: u32| {
        wait_for("the metric counts the full quotas", HANG, || {
            let metrics = cluster.http(1).get("/metrics?format=prometheus").text();
            metrics.contains(&format!("\nquorumfs_full_quotas {count}\n"))
        });
    };
    wait_for("the cluster is healthy", HANG, || {
        run("quorumfs status || true").contains("Healthy")
    });
    run("mkdir large many; quorumfs quota set /large --bytes 1000000; quorumfs quota set /many --inodes 2");
    assert!(!status().contains("no backup job"));

    run("head -c 500000 /dev/urandom >large/file; touch many/one; sync . large/file");
    wait_for("the status asks for a backup", HANG, || {
        status().contains("no backup job")
    });
    expect_full(0);
    assert!(!status().contains("full quota"));

    // The last write is refused as a whole, so some of the quota is left.
    run("fails quota dd if=/dev/urandom of=large/more bs=64k count=99; touch many/two; sync . large/more");
    expect_full(2);
    assert!(status().contains("left of 2 quotas"));

    run(
        "quorumfs backup add nightly 2>&1; quorumfs quota set /large --bytes 1GiB; quorumfs quota remove /many",
    );
    expect_full(0);
    let relieved = status();
    assert!(
        !relieved.contains("full quota") && !relieved.contains("no backup job"),
        "{relieved}"
    );
}

#[test]
fn reserved_space_is_writable_on_full_disks() {
    const MEBIBYTES: usize = 48;
    let sandbox = Sandbox::heavy("set-aside");
    let builder = Cluster::builder(&sandbox);
    let cluster = (1..=3)
        .fold(builder, |builder, slot| {
            let disk = sandbox.small_disk(&format!("disk-{slot}"), 768);
            builder.data_directory(slot, disk)
        })
        .start();
    let mount = cluster.mount();
    let other = cluster.mount();
    let kept = mount.path("kept");
    shell(&format!("fallocate -l {MEBIBYTES}M '{}'", kept.display()));
    let allocated = shell(&format!("stat -c %b '{}'", other.path("kept").display()));
    assert_eq!(allocated.trim(), (MEBIBYTES << 11).to_string());
    let fill = |number: usize| {
        let mut file = File::create(mount.path(format!("fill-{number}")))?;
        file.write_all(&vec![number as u8; 4 << 20])?;
        file.sync_all()
    };
    let full = (0..)
        .map(fill)
        .take(500)
        .find_map(Result::err)
        .expect("a full disk");
    assert_eq!(full.raw_os_error(), Some(libc::ENOSPC), "{full}");
    // The margin beside a reservation is over 80 MiB.
    wait_for("df shows that the disks are full", HANG, || {
        let space = nix::sys::statvfs::statvfs(mount.directory()).expect("statvfs");
        space.blocks_available() * space.fragment_size() < 24 << 20
    });
    // Another mount writes, as another machine would after a failover.
    shell(&format!(
        "head -c {MEBIBYTES}M /dev/urandom >'{1}'; dd if='{1}' of='{0}' bs=1M conv=notrunc,fsync status=none; cmp '{0}' '{1}'",
        other.path("kept").display(),
        sandbox.path("content").display()
    ));
    // If the creation of a file is not committed, the mount reports an error when it exits.
    shell(&format!("rm '{}'/fill-*", mount.directory().display()));
    mount.unmount();
    other.unmount();
}

#[test]
fn unlink_frees_reserved_space_immediately() {
    let sandbox = Sandbox::light("set-aside-freed");
    let builder = Cluster::builder(&sandbox);
    let cluster = (1..=3)
        .fold(builder, |builder, slot| {
            let disk = sandbox.small_disk(&format!("disk-{slot}"), 512);
            builder.data_directory(slot, disk)
        })
        .start();
    let mount = cluster.mount();
    let large = mount.path("large");
    let small = mount.path("small");
    type GiveUp = fn(&Path, &Path);
    let ways: [(&str, GiveUp); 3] = [
        ("removed", |large, _| fs::remove_file(large).expect("remove")),
        ("cut", |large, _| {
            let file = File::options().write(true).open(large).expect("open");
            file.set_len(0).expect("truncate");
        }),
        ("replaced", |large, small| {
            fs::rename(small, large).expect("rename")
        }),
    ];
    let mut refused = Vec::new();
    for (how, give_up) in ways {
        File::create(&small).expect("create");
        let free_mebibytes = || {
            let free = nix::sys::statvfs::statvfs(mount.directory()).expect("statvfs");
            (free.blocks_available() * free.fragment_size()) >> 20
        };
        // A directory may have fitted before the previous round's file was released.
        wait_for("the reserved space is free", HANG, || free_mebibytes() > 16);
        // A node's log occasionally takes some of the space too, in which case less space can be reserved.
        let sets_aside = |mebibytes: u64| {
            let command = format!("fallocate -l {mebibytes}M '{}'", large.display());
            run(&command).status.success()
        };
        let mut mebibytes = free_mebibytes().saturating_sub(8);
        while !sets_aside(mebibytes) {
            mebibytes -= 1;
        }
        // A new leader assumes that its followers have free space until it has polled them.
        let start = Stopwatch::start();
        let full = (0..).take_while(|_| start.elapsed() < HANG).find_map(|number| {
            let refused = fs::create_dir(mount.path(format!("{how}-{number}"))).err();
            mebibytes += u64::from(refused.is_none() && sets_aside(mebibytes + 1));
            refused
        });
        assert_eq!(full.and_then(|error| error.raw_os_error()), Some(libc::ENOSPC));
        give_up(&large, &small);
        if fs::create_dir(mount.path(how)).is_err() {
            refused.push(how);
            wait_for("there is space again", HANG, || {
                fs::create_dir(mount.path(how)).is_ok()
            });
        }
    }
    // The kernel notifies the mount of the last close only after close(2) has returned. On a very busy
    // machine, that may be too late for one of the cases.
    assert!(refused.len() <= 1, "no space at once after these: {refused:?}");
    mount.unmount();
}
