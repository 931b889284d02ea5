//! `quorumfs top`: a continuously refreshed view of the cluster's status and I/O activity.

use std::io::{IsTerminal as _, Read as _, Write as _, stdin};
use std::time::Duration;

use nix::sys::termios::{LocalFlags, SetArg, tcgetattr, tcsetattr};
use nix::unistd::{getpgrp, tcgetpgrp};
use quorumfs_api::metrics::OperationRow;
use serde_json::Value;

use crate::node::{Node, decode};
use crate::output::Column::{Left, Right};
use crate::output::table;
use crate::progress::poll;
use crate::status::{Status, size};

/// Clears from the cursor to the end of the line, and to the end of the screen (ECMA-48, EL and ED).
const CLEAR_LINE: &str = "\x1b[K\n";
const CLEAR_REST: &str = "\x1b[J";
const TOP_LEFT: &str = "\x1b[H";
const CTRL_C: u8 = 3;

/// Refreshes the screen every `interval` until the user quits.
pub fn run(node: &Node, interval: Duration) -> anyhow::Result<()> {
    end_at_q();
    let mut output = std::io::stdout().lock();
    poll(interval, || {
        let shown = match Status::fetch(node) {
            Ok(status) => format!("{}{}", status.screen(), activity(node, &status)),
            // Keep running, so that the user can watch a node restart.
            Err(error) => format!("{error:#}\n"),
        };
        write!(
            output,
            "{TOP_LEFT}{}{CLEAR_REST}",
            crate::output::for_stdout(&shown).replace('\n', CLEAR_LINE)
        )?;
        output.flush()?;
        Ok(None)
    })
}

/// Exits when `q` is pressed, even during a request. Ctrl-C is also read as a key, so that the terminal settings are restored.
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

/// Returns the activity table. The metrics come from the leader, which handles all changes.
fn activity(node: &Node, status: &Status) -> String {
    let Some(leader) = status.leader() else {
        return String::new();
    };
    match node.at(leader).json("/metrics?format=json") {
        Ok(metrics) => busiest(&metrics),
        // For example, another node's admin token is not valid on the leader.
        Err(error) => format!("\ncannot get the I/O activity from the leader: {error:#}\n"),
    }
}

/// Formats the currently active operation types as a table, most frequent first.
fn busiest(metrics: &Value) -> String {
    let mut rows: Vec<OperationRow> = decode(&metrics["operations"]).unwrap_or_default();
    rows.retain(|row| row.per_s > 0.0);
    rows.sort_by(|one, other| other.per_s.total_cmp(&one.per_s));
    let rows = rows.into_iter().map(|row| {
        let [half, most] =
            [row.latency.p50_us, row.latency.p99_us].map(|us| format!("{:.1}", us as f64 / 1000.0));
        [
            row.origin,
            row.kind,
            format!("{:.0}", row.per_s),
            size(row.bytes_per_s as u64),
            half,
            most,
        ]
    });
    let columns = [
        Left("ORIGIN", 8),
        Left("OPERATION", 12),
        Right("OPS/S", 8),
        Right("BYTES/S", 12),
        Right("P50 MS", 10),
        Right("P99 MS", 10),
    ];
    format!("\n{}", table(1, columns, rows))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn what_happens_most_comes_first_and_what_does_not_is_left_out() {
        let row = |kind: &str, per_s: f64| {
            json!({"origin": "mount", "kind": kind, "per_s": per_s, "bytes_per_s": 0.0,
                   "meaning": "", "count": 1, "failures": 0, "success_rate": 1.0, "bytes": 0,
                "latency": {"mean_us": 0, "p90_us": 0, "max_us": 0, "p50_us": 1500, "p99_us": 9000}})
        };
        let metrics = json!({"operations": [row("read", 1.0), row("write", 7.0), row("mkdir", 0.0)]});
        let table = busiest(&metrics);
        let kinds: Vec<&str> = table
            .lines()
            .skip(2)
            .filter_map(|line| line.split_whitespace().nth(1))
            .collect();
        assert_eq!(kinds, ["write", "read"], "{table}");
        assert!(table.contains(" 1.5 "), "{table}");
    }
}
