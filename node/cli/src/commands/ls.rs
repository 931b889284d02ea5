//! `quorumfs ls`: lists files.

use std::io::{self, IsTerminal as _, Write as _};

use clap::Args;
use itertools::Itertools as _;
use quorumfs_api::endpoints::ListFiles;
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::files::FileEntry;
use quorumfs_api_client::files;
use quorumfs_api_client::files::entries;
use quorumfs_api_client::{Node, has_error_code};
use quorumfs_local::output::{columns, for_stdout, printable, size};
use serde_json::Value;

/// The arguments of `ls`.
#[derive(Debug, Args)]
pub struct LsArgs {
    /// Directory or path prefix to list; defaults to the root.
    #[arg(default_value = "")]
    pub prefix: String,
    /// Also show mode, owner, size and modification time.
    #[arg(short, long)]
    pub long: bool,
    /// List recursively, even on a terminal.
    #[arg(short = 'R', long)]
    pub recursive: bool,
    /// List one directory in columns, even if the output is not a terminal.
    #[arg(short = 'C', long, conflicts_with = "recursive")]
    pub columns: bool,
}

/// Formats the entry as a line of output, displayed as `name`.
fn line_of(entry: &FileEntry, name: &str, long: bool) -> String {
    let name = format!("{name}{}", if entry.kind == "directory" { "/" } else { "" });
    if !long {
        return name;
    }
    // The widths are fixed, so that each line can be printed as it arrives.
    let FileEntry {
        mode,
        uid,
        gid,
        mtime,
        ..
    } = entry;
    printable(&format!(
        "{mode:>4} {uid:>6} {gid:>6} {:>10} {mtime} {name}",
        size(entry.size)
    ))
}

/// Lists files. By default, a terminal gets one directory, and a pipe gets every path that starts with the
/// prefix.
pub fn run(node: &Node, wanted: &LsArgs, json: bool) -> anyhow::Result<()> {
    let mut output = io::stdout().lock();
    let all_below = files::with_prefix(wanted.prefix.as_bytes());
    if json {
        let all = entries(node, all_below).collect::<anyhow::Result<Vec<Value>>>()?;
        return Ok(writeln!(output, "{}", for_stdout(&Value::from(all).to_string()))?);
    }
    let is_terminal = output.is_terminal();
    if wanted.columns || (is_terminal && !wanted.recursive) {
        let width = if wanted.long {
            0
        } else {
            console::Term::stdout().size().1
        };
        return Ok(write!(
            output,
            "{}",
            columns(&one_directory(node, wanted)?, width.into())
        )?);
    }
    for entry in entries(node, all_below) {
        let entry: FileEntry = entry?;
        let line = line_of(&entry, &entry.path, wanted.long);
        // A line break in a name would look like another file.
        writeln!(output, "{}", if is_terminal { printable(&line) } else { line })?;
    }
    Ok(())
}

/// Returns the output lines for a directory or, if no such directory exists, for the names that start with
/// the prefix.
fn one_directory(node: &Node, wanted: &LsArgs) -> anyhow::Result<Vec<String>> {
    let prefix = wanted.prefix.as_bytes();
    let lines = |listing: ListFiles<'_>| -> anyhow::Result<Vec<String>> {
        let line = |entry: FileEntry| {
            line_of(
                &entry,
                &printable(entry.path.rsplit('/').next().unwrap_or_default()),
                wanted.long,
            )
        };
        entries(node, listing).map_ok(line).collect()
    };
    match lines(files::in_directory(prefix)) {
        Err(none) if has_error_code(&none, ErrorCode::NotFound) => {
            Some(lines(files::names_with_prefix(prefix))?)
                .filter(|lines| !lines.is_empty())
                .ok_or(none)
        }
        lines => lines,
    }
}
