//! Reads what `/proc` shows of processes and threads. An `id` is a number, or `self`.
//!
//! Invariants:
//! - A name or an argument that is not UTF-8 hides no process. The kernel may truncate a name in the middle
//!   of a character, so such bytes are replaced.
//! - Only [`arguments`], [`stat`] and [`may_share_mapping`] need the lock of the address space, which a
//!   process can hold while it waits for a mount. The other functions cannot hang.

use std::fmt::Display;
use std::io::Read as _;
use std::net::SocketAddr;
use std::{fs, io};

use procfs_core::net::{TcpNetEntries, TcpState};
use procfs_core::process::Schedstat;
pub use procfs_core::process::{Stat, Status};
use procfs_core::{ExplicitSystemInfo, FromRead, FromReadSI as _};

/// Returns the IDs of all visible processes.
pub fn all() -> io::Result<impl Iterator<Item = u32>> {
    let entries = fs::read_dir("/proc")?.flatten();
    Ok(entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok()))
}

/// Returns the name of a thread, which has at most 15 bytes.
pub fn name(id: impl Display) -> Option<String> {
    let mut name = text(id, "comm")?;
    name.pop().map(|_newline| name)
}

/// Returns the command line, which is empty if the process has ended.
pub fn arguments(id: impl Display) -> Vec<String> {
    let line = text(id, "cmdline").unwrap_or_default();
    line.split_terminator('\0').map(String::from).collect()
}

/// Returns proc_pid_status(5), unless the thread is gone or hidden.
pub fn status(id: impl Display) -> Option<Status> {
    parse(id, "status")
}

/// Returns proc_pid_stat(5), unless the thread is gone or hidden.
pub fn stat(id: impl Display) -> Option<Stat> {
    parse(id, "stat")
}

/// Returns the CPU time of a thread, if the kernel tracks that.
pub fn cpu_ns(id: impl Display) -> Option<u64> {
    parse(id, "schedstat").map(|times: Schedstat| times.sum_exec_runtime)
}

/// Whether a process may have a shared mapping of the `inode` on the anonymous `device`. One that is hidden
/// may, and one that has ended may have left it to a child.
pub fn may_share_mapping(id: u32, device: u32, inode: u64) -> bool {
    let file = format!(" 00:{device:02x} {inode} ");
    let is_shared = |line: &str| line.split(' ').nth(1).is_some_and(|mode| mode.ends_with('s'));
    let maps = text(id, "maps").unwrap_or_default();
    maps.is_empty() || maps.lines().any(|line| line.contains(&file) && is_shared(line))
}

/// Whether a thread is known to run a 32-bit program.
pub fn is_32_bit(id: u32) -> bool {
    // The vector begins with a small number, and a value that is not 0. Both have the size of a pointer.
    let mut first = [0; 8];
    let read =
        fs::File::open(format!("/proc/{id}/auxv")).and_then(|mut vector| vector.read_exact(&mut first));
    read.is_ok() && u64::from_ne_bytes(first) > u32::MAX.into()
}

fn parse<T: FromRead>(id: impl Display, file: &str) -> Option<T> {
    T::from_read(text(id, file)?.as_bytes()).ok()
}

fn text(id: impl Display, file: &str) -> Option<String> {
    let bytes = fs::read(format!("/proc/{id}/{file}")).ok()?;
    Some(String::from_utf8_lossy(&bytes).into_owned())
}

/// Returns the user who has connected from `from` to `to` over TCP, in this network namespace.
pub fn socket_owner(from: SocketAddr, to: SocketAddr) -> Option<u32> {
    // Only the byte order matters for these tables.
    let system = ExplicitSystemInfo {
        boot_time_secs: 0,
        ticks_per_second: 0,
        page_size: 0,
        is_little_endian: cfg!(target_endian = "little"),
    };
    let plain = |address: SocketAddr| (address.ip().to_canonical(), address.port());
    let tables = ["/proc/net/tcp", "/proc/net/tcp6"].into_iter();
    let mut sockets = tables
        .flat_map(|table| TcpNetEntries::from_file(table, &system))
        .flat_map(|table| table.0);
    // A socket that its process has closed is listed as root's.
    let found = sockets.find(|socket| {
        socket.state == TcpState::Established
            && [socket.local_address, socket.remote_address].map(plain) == [from, to].map(plain)
    });
    Some(found?.uid)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::os::unix::ffi::OsStrExt as _;
    use std::process::{Command, Stdio};

    use super::*;

    #[test]
    fn odd_names_and_arguments_hide_no_process() {
        let mut child = Command::new("sh")
            .args([
                "-c",
                r"printf 'a) b:\n\303' >/proc/$$/comm && echo && read -r line",
            ])
            .arg(OsStr::from_bytes(b"\xff"))
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        child.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let id = child.id();
        assert!(all().unwrap().any(|found| found == id));
        assert_eq!(name(id).unwrap(), "a) b:\n\u{fffd}");
        assert_eq!(arguments(id)[3..], ["\u{fffd}"]);
        assert_eq!(status(id).unwrap().tgid.cast_unsigned(), id);
        assert_eq!(stat(id).unwrap().pid.cast_unsigned(), id);
        child.wait().unwrap();
        assert!(status(id).is_none());
    }
}
