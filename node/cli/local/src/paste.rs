//! Reads an invitation from standard input.
//!
//! Invariant: on a terminal, no part of a paste is shown or left for the shell, which would run it and keep
//! it in its history. A line break therefore does not end the input: only a complete invitation or a separate
//! press of Enter does, followed by a pause.

use std::io::{self, IsTerminal as _, Read as _};
use std::os::fd::{AsFd as _, BorrowedFd};

use nix::poll::{PollFd, PollFlags, poll};
use nix::sys::termios::{LocalFlags, SetArg, SpecialCharacterIndices, tcgetattr, tcsetattr};

use crate::invitation::{BYTES_MAX, Pasted};
use crate::output::say_aside;

/// The silence that ends a paste.
const PAUSE_MS: u16 = 500;
/// Maximum length of a pasted text, which is parsed again at each line break.
const PASTE_BYTES_MAX: usize = 64 << 10;

/// Scripts, JSON and mail programs put these around an invitation, which never contains one.
const QUOTES: [char; 10] = ['"', '\'', '`', '“', '”', '„', '‘', '’', '«', '»'];

const CTRL_C: u8 = 0x03;
const CTRL_D: u8 = 0x04;
const CTRL_H: u8 = 0x08;
const CTRL_U: u8 = 0x15;
const BACKSPACE: u8 = 0x7f;

/// Reads one of the invitations that `join` accepts.
pub fn read() -> io::Result<String> {
    read_until(is_invitation)
}

/// In JSON, a comma follows the closing quote.
fn unquoted(text: &str) -> String {
    text.replace("\",", "").replace(QUOTES, "")
}

fn is_invitation(text: &str) -> bool {
    Pasted::decode(text).is_ok()
}

/// Like [`read`], for any text whose end `is_complete` recognizes.
pub fn read_until(is_complete: fn(&str) -> bool) -> io::Result<String> {
    let input = io::stdin();
    if !input.is_terminal() {
        return Ok(unquoted(&io::read_to_string(input.take(BYTES_MAX))?));
    }
    let before = tcgetattr(&input)?;
    let mut silent = before.clone();
    // Line editing would cut lines at 4,095 bytes, and a signal would leave the terminal without its echo.
    silent.local_flags -= LocalFlags::ECHO | LocalFlags::ICANON | LocalFlags::ISIG;
    silent.control_chars[SpecialCharacterIndices::VMIN as usize] = 1;
    tcsetattr(&input, SetArg::TCSANOW, &silent)?;
    say_aside!("paste the invitation, and press Enter (it is not shown):");
    let text = collect(is_complete, || until_pause(input.as_fd()));
    tcsetattr(&input, SetArg::TCSAFLUSH, &before)?;
    text
}

/// Waits for input, and returns all that comes before the next pause.
fn until_pause(input: BorrowedFd<'_>) -> io::Result<Vec<u8>> {
    let mut burst = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        let length = nix::unistd::read(input, &mut buffer)?;
        if burst.len() < PASTE_BYTES_MAX {
            burst.extend(&buffer[..length]);
        }
        if length == 0 || poll(&mut [PollFd::new(input, PollFlags::POLLIN)], PAUSE_MS)? == 0 {
            return Ok(burst);
        }
    }
}

fn collect(
    is_complete: fn(&str) -> bool,
    mut next_burst: impl FnMut() -> io::Result<Vec<u8>>,
) -> io::Result<String> {
    let mut typed = Vec::new();
    let text = |typed: &[u8]| unquoted(&String::from_utf8_lossy(typed));
    loop {
        let burst = next_burst()?;
        for byte in &burst {
            match *byte {
                CTRL_C => return Err(io::ErrorKind::Interrupted.into()),
                CTRL_D => return Ok(text(&typed)),
                b'\r' | b'\n' if is_complete(&text(&typed)) => return Ok(text(&typed)),
                CTRL_H | BACKSPACE => typed.truncate(typed.len().saturating_sub(1)),
                CTRL_U => typed.clear(),
                other => typed.push(other),
            }
        }
        if burst.iter().all(|byte| b"\r\n".contains(byte)) || typed.len() >= PASTE_BYTES_MAX {
            return Ok(text(&typed));
        }
        if matches!(burst.last(), Some(b'\r' | b'\n')) {
            say_aside!("the invitation is incomplete or corrupt; paste the rest, or press Enter to give up:");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::invitation::NodeString;

    #[test]
    fn a_paste_is_read_to_its_end() {
        let string = NodeString {
            http: vec!["a:8081".into()],
            ..NodeString::default()
        };
        let text = string.encode().unwrap();
        let (start, end) = (
            format!("> “{}\n\n", &text[..40]),
            format!("> {}”\nRegards\n", &text[40..]),
        );
        for (bursts, is_valid) in [
            (["x\x7f", &start, &end], true),
            ([&start, "corrupt\n\nrest\n", "\n"], false),
        ] {
            let mut bursts = bursts.into_iter();
            let read = collect(is_invitation, || Ok(bursts.next().unwrap().into())).unwrap();
            assert_eq!((Pasted::decode(&read).is_ok(), bursts.next()), (is_valid, None));
        }
    }
}
