//! Reads the system call in which a caller is blocked from `/proc/TID/syscall` (proc_pid_syscall(5)). FUSE
//! does not report it.

use std::{fs, io};

use quorumfs_fs::{WritePosition, may_be_first_part};

/// A system call in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SystemCall {
    /// -1 if the thread is blocked outside of a system call, for example in a page fault.
    pub(super) number: i64,
    pub(super) arguments: Vec<u64>,
}

/// Returns the call in which `thread` is blocked, or `None` if it is still running. Fails if the thread is
/// gone or not visible.
pub(super) fn of_thread(thread: u32) -> io::Result<Option<SystemCall>> {
    let shown = fs::read_to_string(format!("/proc/{thread}/syscall"))?;
    Ok(parse(&shown))
}

/// Parses the number of the call in decimal, then its arguments in hexadecimal.
pub(super) fn parse(shown: &str) -> Option<SystemCall> {
    let mut fields = shown.split_ascii_whitespace();
    let number = fields.next()?.parse().ok()?;
    let arguments = fields.map_while(|field| u64::from_str_radix(field.strip_prefix("0x")?, 16).ok());
    Some(SystemCall {
        number,
        arguments: arguments.collect(),
    })
}

/// If this request of `bytes` may be the first part of an append, records in `position` how many bytes will
/// follow.
///
/// The kernel splits long writes without marking the parts, but `/proc` shows the total while the caller
/// waits for the first part.
pub(super) async fn with_rest(mut position: WritePosition, thread: u32, bytes: usize) -> WritePosition {
    if let WritePosition::End { more_bytes, .. } = &mut position
        && may_be_first_part(bytes)
    {
        // Reading `/proc` may block, so it must not run on a runtime thread.
        let whole = quorumfs_runtime::blocking(move || bytes_of_write(thread)).await;
        *more_bytes = whole
            .ok()
            .flatten()
            .and_then(|whole| whole.checked_sub(bytes as u64));
    }
    position
}

/// Returns the length argument of the write(2) or pwrite(2) in which `thread` is blocked, if that call is
/// visible.
fn bytes_of_write(thread: u32) -> Option<u64> {
    bytes_of(&of_thread(thread).ok()??)
}

fn bytes_of(call: &SystemCall) -> Option<u64> {
    let is_write = [libc::SYS_write, libc::SYS_pwrite64].contains(&call.number);
    call.arguments.get(2).copied().filter(|_| is_write)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_is_read_with_its_arguments() {
        let call = parse("72 0x3 0x26 0x7ffe 0x0\n").unwrap();
        assert_eq!((call.number, &call.arguments[..2]), (72, &[3, 0x26][..]));
        assert_eq!(parse("-1 0x7ffe 0x7f\n").unwrap().number, -1);
        assert_eq!(parse("running\n"), None);
        assert!(of_thread(u32::MAX).is_err());
    }

    #[test]
    fn the_length_of_a_write_is_read() {
        let call = |number| SystemCall {
            number,
            arguments: vec![3, 0x7ffc_0001, 1 << 20, 0],
        };
        assert_eq!(bytes_of(&call(libc::SYS_write)), Some(1 << 20));
        assert_eq!(bytes_of(&call(libc::SYS_writev)), None);
        assert_eq!(bytes_of_write(u32::MAX), None, "it is gone");
    }
}
