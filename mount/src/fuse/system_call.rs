//! Reads the system call in which a caller is blocked from `/proc/TID/syscall` (proc_pid_syscall(5)). FUSE does not report it.

use std::{fs, io};

/// A system call in progress.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct SystemCall {
    /// -1 if the thread is blocked outside of a system call, for example in a page fault.
    pub(super) number: i64,
    pub(super) arguments: Vec<u64>,
}

/// Returns the call in which `thread` is blocked, or `None` if it is still running. Fails if the thread is gone or not visible.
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
}
