//! `quorumfs ls` and `quorumfs du`.

use std::io::{self, IsTerminal as _, Write as _};

use anyhow::Context as _;
use itertools::Itertools as _;
use quorumfs_api::files::{DirectoryUsage, FileEntry, UsageReport};
use reqwest::Method;
use reqwest::header::CACHE_CONTROL;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::arguments::Listing;
use crate::node::{Node, encoded, has_error_code, json_of, present};
use crate::output::Column::{Left, Right};
use crate::output::{columns, for_stdout, print, printable, table};
use crate::status::size;

/// The response header with the cursor of the next page.
const NEXT: &str = "x-next-after";

/// Formats the entry as a line of output, displayed as `name`.
fn line_of(entry: &FileEntry, name: &str, long: bool) -> String {
    let name = format!("{name}{}", if entry.kind == "directory" { "/" } else { "" });
    if !long {
        return name;
    }
    // The widths are fixed, so that each line can be printed as it arrives.
    let columns = [
        Right("", 4),
        Right("", 6),
        Right("", 6),
        Right("", 10),
        Left("", 0),
    ];
    let cells = [
        entry.mode.clone(),
        entry.uid.to_string(),
        entry.gid.to_string(),
        size(entry.size),
        format!("{} {name}", entry.mtime),
    ];
    let mut line = table(1, columns, [cells]);
    line.pop();
    line
}

/// Lists files. By default, a terminal gets one directory, and a pipe gets every path that starts with the
/// prefix.
pub fn list(node: &Node, wanted: &Listing, json: bool) -> anyhow::Result<()> {
    let mut output = io::stdout().lock();
    let all_below = format!("prefix={}", encoded(&wanted.prefix));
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
fn one_directory(node: &Node, wanted: &Listing) -> anyhow::Result<Vec<String>> {
    let lines = |query: &str| -> anyhow::Result<Vec<String>> {
        let line = |entry: FileEntry| {
            line_of(
                &entry,
                &printable(entry.path.rsplit('/').next().unwrap_or_default()),
                wanted.long,
            )
        };
        entries(node, format!("{query}={}", encoded(&wanted.prefix)))
            .map_ok(line)
            .collect()
    };
    match lines("dir") {
        Err(none) if has_error_code(&none, "not_found") => Some(lines("recursive=false&prefix")?)
            .filter(|lines| !lines.is_empty())
            .ok_or(none),
        lines => lines,
    }
}

/// Returns the entries of all pages of a listing.
pub fn entries<T: DeserializeOwned>(node: &Node, query: String) -> impl Iterator<Item = anyhow::Result<T>> {
    let mut next = Some(String::new());
    let pages = std::iter::from_fn(move || {
        let asked = node.send(
            &Method::GET,
            &format!("/files?kind=all&limit=10000&{query}{}", next.take()?),
        );
        Some(asked.and_then(|response| {
            next = response
                .headers()
                .get(NEXT)
                .and_then(|after| Some(format!("&after={}", after.to_str().ok()?)));
            response.json::<Vec<T>>().context("cannot read the file listing")
        }))
    });
    pages.flatten_ok()
}

/// Prints the disk usage of `directory` and its subdirectories.
pub fn usage(node: &Node, directory: &str, fresh: bool, json: bool) -> anyhow::Result<()> {
    let asked = node.send_with(
        &Method::GET,
        &format!("/usage/{}", encoded(directory)),
        |request| {
            if fresh {
                request.header(CACHE_CONTROL, "max-age=0")
            } else {
                request
            }
        },
    );
    present(&json_of(asked?)?, json, print_usage)
}

pub fn print_usage(report: UsageReport) {
    let row = |usage: &DirectoryUsage, name| [size(usage.bytes), usage.files.to_string(), name];
    let below = report
        .largest
        .iter()
        .rev()
        .map(|below| row(below, printable(&below.name) + "/"));
    let rows = below.chain([row(&report.total, "total".into())]);
    print(&table(
        1,
        [Right("SIZE", 10), Right("FILES", 10), Left("DIRECTORY", 0)],
        rows,
    ));
}
