//! The write(2) call to which a WRITE request belongs.
//!
//! The kernel splits long writes without marking the parts. While a thread waits for the answer to the first part, the
//! length of the whole can be seen.

use quorumfs_fs::{WritePosition, may_be_first_part};

use super::system_call::{self, SystemCall};

/// Adds to `position`, the position of a request of `bytes`, how many bytes are still to come, if that matters and can be
/// seen.
pub(super) async fn with_rest(mut position: WritePosition, thread: u32, bytes: usize) -> WritePosition {
    if let WritePosition::End { more_bytes, .. } = &mut position
        && may_be_first_part(bytes)
    {
        // Not on a thread of the runtime: reading that file may block.
        let whole = quorumfs_runtime::blocking(move || bytes_of_write(thread)).await;
        *more_bytes = whole
            .ok()
            .flatten()
            .and_then(|whole| whole.checked_sub(bytes as u64));
    }
    position
}

/// Returns the number of bytes that `thread`, which waits for an answer, writes with one call. `None` if that cannot be
/// seen, or the call is neither write(2) nor pwrite(2).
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
