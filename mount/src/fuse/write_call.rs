//! Finds the total length of the write(2) call to which a WRITE request belongs.
//!
//! The kernel splits long writes without marking the parts, but `/proc` shows the total while the caller waits for the first
//! part.

use quorumfs_fs::{WritePosition, may_be_first_part};

use super::system_call::{self, SystemCall};

/// If this request of `bytes` may be the first part of an append, records in `position` how many bytes will follow.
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

/// Returns the length argument of the write(2) or pwrite(2) in which `thread` is blocked, if that call is visible.
fn bytes_of_write(thread: u32) -> Option<u64> {
    bytes_of(&system_call::of_thread(thread).ok()??)
}

fn bytes_of(call: &SystemCall) -> Option<u64> {
    let is_write = [libc::SYS_write, libc::SYS_pwrite64].contains(&call.number);
    call.arguments.get(2).copied().filter(|_| is_write)
}

#[cfg(test)]
mod tests {
    use super::*;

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
