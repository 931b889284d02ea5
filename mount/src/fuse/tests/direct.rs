//! Handles with O_DIRECT, beside cached and mapped ones, and asynchronous I/O.

use std::os::fd::AsRawFd as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::os::unix::process::ExitStatusExt as _;
use std::sync::atomic::AtomicBool;
use std::time::Instant;

use super::*;

fn open_with(path: &Path, flags: i32) -> File {
    File::options()
        .read(true)
        .write(true)
        .custom_flags(flags)
        .open(path)
        .unwrap()
}

/// Defines `submit`, which starts one write of `data` with io_submit(2), and `wait`, which returns its
/// result.
fn python_with_aio(script: &str) -> Command {
    let setup = libc::SYS_io_setup;
    let submit = libc::SYS_io_submit;
    let wait = libc::SYS_io_getevents;
    let prelude = format!(
        "import ctypes as c, os, struct, sys, time
call, context = c.CDLL(None).syscall, c.c_ulong()
assert call({setup}, 8, c.byref(context)) == 0
def submit(file, data):
    address = c.cast(c.c_char_p(data), c.c_void_p).value
    request = c.create_string_buffer(struct.pack('QQHhIQQqQII', 0, 0, 1, 0, file, address, len(data), 0, 0, 0, 0))
    assert call({submit}, context, c.c_long(1), c.byref(c.pointer(request))) == 1
def wait():
    event = (c.c_int64 * 4)()
    assert call({wait}, context, c.c_long(1), c.c_long(1), event, None) == 1
    return event[2]
"
    );
    let mut python = Command::new("python3");
    python.arg("-c").arg(prelude + script);
    python
}

#[test]
fn cached_and_mapped_readers_see_direct_writes() {
    let mount = MemoryCluster::new().mount();
    let path = mount.path("image");
    fs::write(&path, [0; 8192]).unwrap();
    let direct = open_with(&path, libc::O_DIRECT);
    let cached = open_with(&path, 0);
    let is_done = AtomicBool::new(false);
    let protection = libc::PROT_READ | libc::PROT_WRITE;
    let mapped = unsafe {
        libc::mmap(
            std::ptr::null_mut(),
            8192,
            protection,
            libc::MAP_SHARED,
            direct.as_raw_fd(),
            0,
        )
    };
    assert_ne!(mapped, libc::MAP_FAILED);
    let byte_of = |file: &File, at| {
        let mut byte = [0];
        file.read_exact_at(&mut byte, at).unwrap();
        byte[0]
    };
    std::thread::scope(|scope| {
        // This reader fills the page again while a write is in flight.
        scope.spawn(|| {
            while !is_done.load(Ordering::Relaxed) {
                byte_of(&cached, 0);
            }
        });
        let missed = (1..=200).find(|value| {
            let is_written = direct.write_all_at(&[*value; 4096], 0).is_ok();
            !is_written
                || [byte_of(&cached, 0), unsafe {
                    mapped.cast::<u8>().read_volatile()
                }] != [*value; 2]
        });
        is_done.store(true, Ordering::Relaxed);
        assert_eq!(missed, None);
    });
    unsafe { mapped.cast::<u8>().add(4096).write_volatile(7) };
    cached.write_all_at(&[8], 1).unwrap();
    assert_eq!((byte_of(&direct, 4096), byte_of(&direct, 1)), (7, 8));
    check(unsafe { libc::munmap(mapped, 8192) }).unwrap();
    drop((direct, cached));
    mount.unmount();
}

#[test]
fn direct_write_is_durable_and_drops_privileges() {
    let cluster = MemoryCluster::new();
    let one = mount(&cluster, 1);
    let other = mount(&cluster, 2);
    let script = format!(
        "cd {}; head -c 8192 /dev/zero >file; chmod 4777 file
        put() {{ echo $1 | $2 dd of=file oflag=direct,dsync conv=notrunc status=none; stat -c %a file; head -1 {}; }}
        put root
        setfattr -n security.capability -v 0sAQAAAgAgAAAAAAAAAAAAAAAAAAA= file
        put root; getfattr -d -m security.capability file
        put user 'setpriv --bounding-set -fsetid --inh-caps -fsetid'",
        one.directory().display(),
        other.path("file").display()
    );
    assert_eq!(
        quorumfs_tests::shell(&script),
        "4777\nroot\n4777\nroot\n777\nuser\n"
    );
    one.unmount();
    other.unmount();
}

#[test]
fn asynchronous_append_keeps_its_order() {
    let mount = MemoryCluster::new().mount();
    let script = "
file, data = os.open(sys.argv[1], os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_DIRECT), os.urandom(5_000_000)
for _ in range(6):
    submit(file, data)
    assert wait() == len(data)
assert open(sys.argv[1], 'rb').read() == 6 * data";
    assert!(
        python_with_aio(script)
            .arg(mount.path("log"))
            .status()
            .unwrap()
            .success()
    );
    mount.unmount();
}

#[test]
fn blocked_asynchronous_writer_can_be_killed() {
    let cluster = MemoryCluster::new();
    let mount = mount(&cluster, 1);
    File::create(mount.path("image"))
        .unwrap()
        .set_len(1 << 20)
        .unwrap();
    let gate = mount.runtime.block_on(cluster.put_gate.write());
    let script =
        "data = bytes(500_000); submit(os.open(sys.argv[1], os.O_WRONLY | os.O_DIRECT), data); wait()";
    let mut writer = python_with_aio(script).arg(mount.path("image")).spawn().unwrap();
    let began = Instant::now();
    let status = loop {
        if cluster.puts_begun.load(Ordering::Relaxed) > 0 {
            writer.kill().unwrap();
        }
        if let Some(status) = writer.try_wait().unwrap() {
            break status;
        }
        assert!(began.elapsed() < HANG, "the writer does not exit");
        std::thread::sleep(Duration::from_millis(10));
    };
    assert_eq!(status.signal(), Some(libc::SIGKILL));
    drop(gate);
    mount.unmount();
}

/// Runs `script` with these paths as its arguments.
#[track_caller]
fn run_with_aio(script: &str, paths: &[&Path]) {
    assert!(python_with_aio(script).args(paths).status().unwrap().success());
}

#[test]
fn failed_append_keeps_data_of_other_mount() {
    let cluster = MemoryCluster::new();
    let one = mount(&cluster, 1);
    let other = mount(&cluster, 2);
    let script = "
os.setxattr(os.path.dirname(sys.argv[1]), 'user.quorumfs.quota', b'bytes=4MiB')
file = os.open(sys.argv[1], os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_DIRECT)
os.write(file, b'a' * 4096)
with open(sys.argv[2], 'ab') as theirs:
    theirs.write(b'b' * (2 << 20)); theirs.flush(); os.fsync(theirs)
data = b'c' * (3 << 20)
submit(file, data)
assert wait() < len(data)
assert open(sys.argv[2], 'rb').read().count(b'b') == 2 << 20
try: os.write(file, data)
except OSError: pass
os.ftruncate(file, 5)
assert open(sys.argv[2], 'rb').read() == b'aaaaa'";
    fs::create_dir(one.path("limited")).unwrap();
    run_with_aio(script, &[&one.path("limited/log"), &other.path("limited/log")]);
    one.unmount();
    other.unmount();
}

#[test]
fn late_direct_flag_keeps_writes_synchronous() {
    let cluster = MemoryCluster::new();
    let one = mount(&cluster, 1);
    let other = mount(&cluster, 2);
    fs::write(one.path("table"), [0; 4096]).unwrap();
    let script = "
import fcntl
file, data = os.open(sys.argv[1], os.O_RDWR | os.O_DSYNC), b'x' * 4096
theirs = os.open(sys.argv[2], os.O_RDONLY | os.O_DIRECT)
fcntl.fcntl(file, fcntl.F_SETFL, os.O_DIRECT)
submit(file, data)
assert wait() == len(data) and os.read(theirs, 4096) == data";
    run_with_aio(script, &[&one.path("table"), &other.path("table")]);
    one.unmount();
    other.unmount();
}
