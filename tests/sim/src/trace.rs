//! The trace of a run: faults, calls and the logs of all machines, written to standard output in the order in
//! which they happened.

use std::fmt::{self, Display};
use std::io::Write as _;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use quorumfs_machines::{Machine, elapsed};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::fmt::format::Writer;
use tracing_subscriber::prelude::*;

/// Marks a line that describes an injected fault.
pub const FAULT: &str = " FAULT ";
/// Marks the failure message at the end of a trace.
pub const FAILURE: &str = " FAILURE ";

static TELLS_ALL: AtomicBool = AtomicBool::new(true);

/// Sends logs to the trace, and makes a panic in any thread end the run.
pub fn begin(log: Targets) {
    let time: fn(&mut Writer<'_>) -> fmt::Result = |line| line.write_str(&when_and_where());
    let lines = tracing_subscriber::fmt::layer().with_ansi(false).with_timer(time);
    tracing_subscriber::registry()
        .with(lines.with_filter(log))
        .with(crate::cues::layer())
        .init();
    std::panic::set_hook(Box::new(|panic| {
        let place = panic.location().map(ToString::to_string).unwrap_or_default();
        write_line(format_args!(
            "{FAILURE}{} ({place})",
            panic.payload_as_str().unwrap_or("a panic")
        ));
        // SAFETY: it ends the process. `exit` would run this thread's destructors, which let the simulation
        // continue.
        unsafe { libc::_exit(1) }
    }));
}

/// Keeps the output of a long test readable.
pub fn tell_only_faults() {
    TELLS_ALL.store(false, Relaxed);
}

pub fn tell(what: impl Display) {
    if TELLS_ALL.load(Relaxed) {
        write_line(what);
    }
}

fn write_line(what: impl Display) {
    // Standard output may be closed.
    let _ = writeln!(std::io::stdout(), "{} {what}", when_and_where());
}

pub fn tell_fault(what: impl Display) {
    write_line(format_args!("{FAULT}{what}"));
}

pub fn when_and_where() -> String {
    Machine::current().map_or_else(String::new, |machine| {
        format!("{:10.6} {:7}", elapsed().as_secs_f64(), machine.name())
    })
}
