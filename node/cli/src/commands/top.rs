//! `quorumfs top`: shows who makes the load, in the [`cluster`] or among the [`programs`] on this machine.
//!
//! On a terminal it refreshes the screen until the user quits, and otherwise it prints one sample.

mod cluster;
mod programs;
mod sample;

use std::io::{IsTerminal as _, Read as _, Write as _, stdin};
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use clap::Args;
use console::{Term, measure_text_width};
use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use nix::unistd::{getpgrp, tcgetpgrp};
use quorumfs_api_client::{Connection, Node};
use quorumfs_local::exit_codes::FAILED;
use quorumfs_local::output::{for_stdout, print, say};

use self::sample::Sample;
use crate::values::seconds;

/// Clears from the cursor to the end of the line, and to the end of the screen (ECMA-48, EL and ED).
const CLEAR_LINE: &str = "\x1b[K\n";
const CLEAR_REST: &str = "\x1b[J";
const TOP_LEFT: &str = "\x1b[H";
const CTRL_C: u8 = 3;

#[derive(Debug, Args)]
pub struct TopArgs {
    /// Show the programs that use this local mount. Only root and the user who mounted it may do so.
    pub mount: Option<PathBuf>,
    /// Refresh interval, in seconds.
    #[arg(long, default_value_t = 2.0, value_name = "SECONDS", value_parser = seconds)]
    pub interval: f64,
}

pub fn run(connection: &Connection, wanted: &TopArgs, json: bool) -> anyhow::Result<ExitCode> {
    let interval = Duration::from_secs_f64(wanted.interval);
    if wanted.mount.is_some() || connection.has_only_mounts() {
        let mut watcher = programs::Watcher::of(wanted.mount.as_deref())?;
        let period = programs::period(interval);
        show(json, interval.saturating_sub(period), || {
            Ok(watcher.sample(period))
        })
    } else {
        let node = Node::of(connection)?;
        show(json, interval, || cluster::sample(&node))
    }
}

/// Prints one sample, or on a terminal a new one after each `pause`.
fn show(
    json: bool,
    pause: Duration,
    mut sample: impl FnMut() -> anyhow::Result<Sample>,
) -> anyhow::Result<ExitCode> {
    if json || !std::io::stdout().is_terminal() {
        let sample = sample()?;
        if json {
            say!("{}", sample.json);
        } else {
            print(&sample.text);
        }
        return Ok(if sample.has_failed {
            FAILED.into()
        } else {
            ExitCode::SUCCESS
        });
    }
    end_at_q();
    let mut output = std::io::stdout().lock();
    loop {
        // Keep running after an error, so that the user can watch a node restart.
        let text = sample().map_or_else(|error| format!("{error:#}\n"), |sample| sample.text);
        let (rows, columns) = Term::stdout().size_checked().unwrap_or((u16::MAX, u16::MAX));
        let screen = fitted(&for_stdout(&text), rows.into(), columns.into());
        write!(output, "{TOP_LEFT}{screen}{CLEAR_REST}")?;
        output.flush()?;
        std::thread::sleep(pause);
    }
}

/// Returns the first lines of `text` that fit on the screen, so that the most important ones do not scroll
/// away.
fn fitted(text: &str, rows: usize, columns: usize) -> String {
    let mut used = 0;
    let fits = |line: &&str| {
        used += measure_text_width(line).div_ceil(columns.max(1)).max(1);
        used < rows
    };
    text.lines()
        .take_while(fits)
        .flat_map(|line| [line, CLEAR_LINE])
        .collect()
}

/// Exits when `q` is pressed, even during a request. Ctrl-C is also read as a key, so that the terminal
/// settings are restored.
fn end_at_q() {
    // A background job would be stopped (SIGTTOU) if it changed the terminal settings.
    let is_in_front = std::io::stdout().is_terminal() && tcgetpgrp(stdin()) == Ok(getpgrp());
    let (Ok(before), true) = (tcgetattr(stdin()), is_in_front) else {
        return;
    };
    let mut by_key = before.clone();
    by_key
        .local_flags
        .remove(LocalFlags::ICANON | LocalFlags::ECHO | LocalFlags::ISIG);
    let _ = tcsetattr(stdin(), SetArg::TCSANOW, &by_key);
    std::thread::spawn(move || {
        let _ = stdin()
            .lock()
            .bytes()
            .find(|key| matches!(key, Ok(b'q' | b'Q' | CTRL_C) | Err(_)));
        let _ = tcsetattr(stdin(), SetArg::TCSANOW, &before);
        std::process::exit(0);
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wrapped_lines_count_towards_the_height() {
        let screen = fitted("abcde\n\nf\ng\n", 5, 4);
        assert_eq!(screen.replace(CLEAR_LINE, "|"), "abcde||f|");
    }
}
