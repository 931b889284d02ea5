//! Signals to processes that are waiting for a reply.

use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Instant;

use quorumfs_tests::environment::wait_for;
use quorumfs_tests::posix::{lock_range, open_to_lock};
use quorumfs_tests::process::spawn;

use super::*;

/// Maximum time from a signal until the process exits, on a busy machine.
const END_LIMIT: Duration = Duration::from_secs(60);

/// Runs dd, which blocks in fsync while `cluster` accepts no data. Then kills it, and checks how long it
/// takes to exit.
fn kill_in_fsync(mount: &TestMount, first: Option<i32>, signal: i32) {
    let mut dd = Command::new("dd")
        .args([
            "if=/dev/zero",
            "bs=256k",
            "count=1",
            "conv=fsync,notrunc",
            "status=none",
        ])
        .arg(format!("of={}", mount.path("file").display()))
        .spawn()
        .unwrap();
    let wchan = format!("/proc/{}/wchan", dd.id());
    let begin = Instant::now();
    while mount.filesystem.dirty_bytes() == 0 || fs::read_to_string(&wchan).unwrap() != "request_wait_answer"
    {
        assert!(begin.elapsed() < END_LIMIT, "dd does not wait");
        std::thread::sleep(Duration::from_millis(5));
    }
    // The kernel reports only the first signal. dd handles SIGUSR1, so the mount must notice the fatal one by
    // itself.
    if let Some(harmless) = first {
        check(unsafe { libc::kill(dd.id() as i32, harmless) }).unwrap();
        std::thread::sleep(Duration::from_secs(1));
        assert_eq!(dd.try_wait().unwrap(), None, "a handled signal ended the wait");
    }
    check(unsafe { libc::kill(dd.id() as i32, signal) }).unwrap();
    let begin = Instant::now();
    let status = loop {
        if let Some(status) = dd.try_wait().unwrap() {
            break status;
        }
        assert!(
            begin.elapsed() < END_LIMIT,
            "it still waits after signal {signal}"
        );
        std::thread::sleep(Duration::from_millis(5));
    };
    assert_eq!(status.signal(), Some(signal));
}

#[test]
fn a_killed_program_ends_and_its_writes_are_kept() {
    let cluster = MemoryCluster::new();
    let mount = mount(&cluster, 1);
    for (first, signal) in [
        (None, libc::SIGKILL),
        (None, libc::SIGTERM),
        (None, libc::SIGQUIT),
        (Some(libc::SIGUSR1), libc::SIGKILL),
    ] {
        File::create(mount.path("file")).unwrap();
        let gate = mount.runtime.block_on(cluster.put_gate.write());
        kill_in_fsync(&mount, first, signal);
        assert!(mount.filesystem.dirty_bytes() > 0, "the write was dropped");
        drop(gate);
        assert_eq!(fs::read(mount.path("file")).unwrap(), vec![0; 256 << 10]);
        mount.runtime.block_on(mount.filesystem.flush_all()).unwrap();
    }
    mount.unmount();
}

/// The program exits before its close has committed the data, and the kernel then releases its handle.
#[test]
fn a_killed_program_loses_its_locks_although_its_close_waits() {
    const HOLDER: &str = "
import fcntl, os, sys
file = os.open(sys.argv[1], os.O_RDWR)
fcntl.lockf(file, fcntl.LOCK_EX, 1)
os.write(file, bytes(256 << 10))
print(flush=True)
sys.stdin.read()
";
    let cluster = MemoryCluster::new();
    let [here, there] = [cluster.mount(), cluster.mount()];
    let lock = |file: &File, kind, byte| lock_range(file, libc::F_SETLK, kind, byte, 1);
    for (name, is_delegated) in [("delegated", true), ("shared", false)] {
        let [local, remote] = [&here, &there].map(|mount| open_to_lock(&mount.path(name)));
        if !is_delegated {
            lock(&remote, libc::F_WRLCK, 1).unwrap();
        }
        let gate = here.runtime.block_on(cluster.put_gate.write());
        let mut command = Command::new("python3");
        command.args(["-c", HOLDER]).arg(here.path(name));
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = spawn(command).unwrap();
        holder.stdout.as_mut().unwrap().read_exact(&mut [0]).unwrap();
        holder.kill().unwrap();
        holder.wait().unwrap();
        // An unlock that came after the commit could hit a later process with the same owner id.
        if is_delegated {
            lock(&local, libc::F_WRLCK, 0).expect("the lock ended with its process");
            lock(&local, libc::F_UNLCK, 0).unwrap();
        }
        drop(gate);
        wait_for("the other mount gets the lock", HANG, || {
            lock(&remote, libc::F_WRLCK, 0).is_ok()
        });
        assert_eq!(remote.metadata().unwrap().len(), 256 << 10, "{name}");
    }
    [here, there].into_iter().for_each(TestMount::unmount);
}

/// Timers, children and profilers send signals all the time, and programs expect no EINTR from files.
#[test]
fn handled_signals_do_not_disturb_a_program() {
    static HANDLED: AtomicUsize = AtomicUsize::new(0);
    extern "C" fn handle(_signal: libc::c_int) {
        HANDLED.fetch_add(1, Ordering::Relaxed);
    }
    let cluster = MemoryCluster::new();
    let mount = mount(&cluster, 1);
    let mut action: libc::sigaction = unsafe { std::mem::zeroed() };
    action.sa_sigaction = handle as *const () as usize;
    check(unsafe { libc::sigaction(libc::SIGUSR1, &raw const action, std::ptr::null_mut()) }).unwrap();
    let own = unsafe { libc::pthread_self() };
    let stop = AtomicBool::new(false);
    let began = Instant::now();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            while !stop.load(Ordering::Relaxed) {
                unsafe { libc::pthread_kill(own, libc::SIGUSR1) };
                std::thread::sleep(Duration::from_millis(1));
            }
        });
        let done = (0..20).try_for_each(|round| {
            // Stall the cluster occasionally, for long enough that the mount checks its callers for signals.
            let gate = (round % 10 == 0).then(|| mount.runtime.block_on(cluster.put_gate.write()));
            if let Some(gate) = gate {
                scope.spawn(move || {
                    std::thread::sleep(Duration::from_millis(1_500));
                    drop(gate);
                });
            }
            let result = work(&mount, round);
            if let Err(error) = &result {
                eprintln!("round {round}: {error}");
            }
            result
        });
        stop.store(true, Ordering::Relaxed);
        done.unwrap();
    });
    assert!(began.elapsed() > Duration::from_secs(3), "it never had to wait");
    assert!(HANDLED.load(Ordering::Relaxed) >= 3, "no signals came");
    mount.unmount();
}

/// Makes every call once; the library retries none of them.
fn work(mount: &TestMount, round: usize) -> io::Result<()> {
    let directory = c_path(&mount.path(format!("d{round}")));
    let file = mount.path(format!("f{round}"));
    let path = c_path(&file);
    let moved = c_path(&mount.path(format!("m{round}")));
    let bytes = pattern(200_000);
    let mut stat: libc::stat = unsafe { std::mem::zeroed() };
    unsafe {
        check(libc::mkdir(directory.as_ptr(), 0o755))?;
        let fd = libc::open(path.as_ptr(), libc::O_RDWR | libc::O_CREAT, 0o644);
        check(fd)?;
        for _ in 0..3 {
            check(libc::write(fd, bytes.as_ptr().cast(), bytes.len()) as i32)?;
        }
        check(libc::fsync(fd))?;
        let mut back = vec![0u8; bytes.len()];
        check(libc::pread(fd, back.as_mut_ptr().cast(), back.len(), 0) as i32)?;
        assert!(back == bytes);
        check(libc::ftruncate(fd, 7))?;
        check(libc::close(fd))?;
        check(libc::rename(path.as_ptr(), moved.as_ptr()))?;
        check(libc::stat(moved.as_ptr(), &raw mut stat))?;
        assert_eq!(stat.st_size, 7);
        check(libc::unlink(moved.as_ptr()))?;
        check(libc::rmdir(directory.as_ptr()))
    }
}
