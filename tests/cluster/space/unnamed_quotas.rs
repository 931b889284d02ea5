//! Quotas limit files without a name: uploads in progress, temporary files, and deleted files that are still
//! open.

use std::fs::{self, File};
use std::io::{self, BufRead as _, BufReader, Write as _};
use std::net::TcpStream;
use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;

use nix::fcntl::{AT_FDCWD, AtFlags, FallocateFlags, fallocate};
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::posix::{self, errno};
use quorumfs_tests::{Cluster, Sandbox};

const MIB: usize = 1 << 20;

fn create_limited(directory: &Path, mebibytes: usize) {
    fs::create_dir(directory).expect("mkdir");
    let limits = format!("bytes={mebibytes}MiB");
    posix::set_xattr(directory, "user.quorumfs.quota", limits.as_bytes(), 0).expect("set a quota");
}

fn temporary(directory: &Path) -> File {
    let opened = File::options()
        .write(true)
        .custom_flags(libc::O_TMPFILE)
        .open(directory);
    opened.expect("O_TMPFILE")
}

fn deleted_log(directory: &Path) -> File {
    let path = directory.join("log");
    let file = File::options()
        .create(true)
        .append(true)
        .open(&path)
        .expect("create");
    fs::remove_file(path).expect("unlink");
    file
}

fn grow(mut file: &File, mebibytes: usize) -> io::Result<()> {
    // Appends of this size are deferred.
    (0..mebibytes * 32).try_for_each(|_| file.write_all(&[7; MIB / 32]))?;
    file.sync_all()
}

#[test]
fn unnamed_files_share_a_budget() {
    let sandbox = Sandbox::light("unnamed-quota");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let mount = cluster.mount_with(MountOptions::options("durability=fsync"));
    let (home, inner) = (mount.path("home"), mount.path("home/inner"));
    create_limited(&home, 3);

    create_limited(&inner, 100);
    let log = deleted_log(&inner);
    fs::remove_dir(&inner).expect("rmdir");
    assert_eq!(errno(grow(&log, 8)), libc::EDQUOT);
    assert_eq!(log.metadata().expect("stat").len(), 3 << 20);
    assert_eq!(errno(grow(&temporary(&home), 1)), libc::EDQUOT);
    grow(&File::create(home.join("named")).expect("create"), 2).expect("named files have their own budget");
    log.set_len(0).expect("truncate");

    for open in [temporary, deleted_log, deleted_log, temporary] {
        grow(&open(&home), 2).expect("closed files do not count");
    }
    let file = temporary(&home);
    assert_eq!(
        fallocate(&file, FallocateFlags::empty(), 0, 1 << 42),
        Err(nix::Error::EDQUOT)
    );
    grow(&file, 2).expect("write");
    let source = format!("/proc/self/fd/{}", file.as_raw_fd());
    let link = || {
        nix::unistd::linkat(
            AT_FDCWD,
            &*source,
            AT_FDCWD,
            &home.join("linked"),
            AtFlags::AT_SYMLINK_FOLLOW,
        )
    };
    assert_eq!(link(), Err(nix::Error::EDQUOT));
    fs::remove_file(home.join("named")).expect("unlink");
    link().expect("link");
    grow(&log, 3).expect("linked files do not count");
}

/// An upload of unknown length.
struct Upload(TcpStream);

impl Upload {
    fn begin(address: &str, target: &str) -> Upload {
        let mut stream = TcpStream::connect(address).expect("connect");
        stream.set_read_timeout(Some(HANG)).expect("set a timeout");
        write!(
            stream,
            "PUT {target} HTTP/1.1\r\nhost: {address}\r\ntransfer-encoding: chunked\r\n\r\n"
        )
        .expect("send the head");
        Upload(stream)
    }

    /// Sends a part of the body. An empty part ends it.
    fn send(&mut self, mebibytes: usize) {
        let length = format!("{:x}\r\n", mebibytes * MIB);
        let part = [length.as_bytes(), &vec![7; mebibytes * MIB], b"\r\n"].concat();
        self.0.write_all(&part).expect("send the body");
    }

    fn has_response(&self) -> bool {
        self.0.set_nonblocking(true).expect("stop blocking");
        let has_response = self.0.peek(&mut [0]).is_ok();
        self.0.set_nonblocking(false).expect("block");
        has_response
    }

    /// Returns the status of the rejection.
    fn send_until_rejected(mut self) -> String {
        // The node buffers up to 64 MiB, and the sockets some more.
        let is_stopped = (0..128).any(|_| {
            self.send(1);
            self.has_response()
        });
        assert!(is_stopped, "the upload was not stopped");
        self.status()
    }

    fn status(self) -> String {
        let mut line = String::new();
        BufReader::new(self.0).read_line(&mut line).expect("a response");
        line.split(' ').nth(1).expect("a status").to_string()
    }
}

#[test]
fn uploads_stop_near_their_quota() {
    let sandbox = Sandbox::light("upload-quota");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().start();
    let http = cluster.http(1);
    let s3 = cluster.s3(1);
    let mount = cluster.mount();
    let bucket = mount.path("bucket");
    create_limited(&bucket, 12);

    for (address, target, status) in [
        (
            s3.unsigned().address(),
            &*s3.presign("PUT", "/bucket/new/key", 600),
            "403",
        ),
        (http.address(), "/upload/bucket/new/key", "507"),
        (http.address(), "/dav/bucket/key", "507"),
    ] {
        assert_eq!(
            Upload::begin(address, target).send_until_rejected(),
            status,
            "{target}"
        );
    }
    for _ in 0..3 {
        s3.put("/bucket/key", vec![7; 11 * MIB]).expect(&[200]);
    }

    // Either of these uploads would fit alone.
    let mut first = Upload::begin(http.address(), "/upload/bucket/key");
    first.send(11);
    let probe = temporary(&bucket);
    wait_for("the first upload counts", HANG, || {
        let space = nix::sys::statvfs::fstatvfs(&probe).expect("statvfs");
        space.blocks_free() * space.fragment_size() <= 4 << 20
    });
    s3.put("/bucket/key", vec![7; 11 * MIB])
        .expect_error(403, "QuotaExceeded");
    first.send(0);
    assert_eq!(first.status(), "201");
}

#[test]
fn rejected_upload_frees_its_quota() {
    let sandbox = Sandbox::light("rejected-upload");
    let cluster = Cluster::builder(&sandbox).nodes(1).start();
    let http = cluster.http(1);
    let mount = cluster.mount();
    create_limited(&mount.path("limited"), 12);
    // In some rounds, the rejected upload still has commits in flight.
    for _ in 0..20 {
        let rejected = Upload::begin(http.address(), "/upload/limited/file");
        assert_eq!(rejected.send_until_rejected(), "507");
        http.post("/upload/limited/file", vec![7; 11 * MIB])
            .expect(&[201]);
    }
}
