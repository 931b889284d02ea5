//! `quorumfs history`: lists the earlier versions of a path, and the entries deleted from a directory.

pub mod in_mount;

use clap::Args;
use quorumfs_api::endpoints::ListVersions;
use quorumfs_api::files::FileEntry;
use quorumfs_api::snapshots::{VersionView, VersionsView};
use quorumfs_api_client::files::exclusion_of;
use quorumfs_api_client::{Node, present};
use quorumfs_local::local_time::shown;
use quorumfs_local::output::Column::{Left, Right};
use quorumfs_local::output::{print, printable, say, say_aside, size, table};

use super::restore::entries;

#[derive(Debug, Args)]
pub struct HistoryArgs {
    /// Path from the root of the filesystem, or on a client a local path; may refer to a deleted file or
    /// directory.
    #[arg(default_value = "")]
    pub path: String,
}

fn size_of_entry(entry: &FileEntry) -> String {
    match &*entry.kind {
        "directory" => entries(entry.size),
        _ => size(entry.size),
    }
}

fn author(version: &VersionView) -> String {
    version.by.as_ref().map_or("-", |by| &by.name).to_string()
}

/// Prints the versions of `path`, oldest first.
pub fn run(node: &Node, path: &str, json: bool) -> anyhow::Result<()> {
    let past = node.reply(ListVersions {
        path: path.as_bytes(),
        recursive: None,
    })?;
    present(&past, json, |past| show_history(node, path, &past))
}

fn show_history(node: &Node, path: &str, past: &VersionsView) {
    // Restricted tokens cannot list the exclusions.
    if let Ok(Some(directory)) = exclusion_of(node, path) {
        say_aside!(
            "/{} is excluded from snapshots, so no new versions are saved",
            printable(&directory)
        );
    }
    if past.versions.is_empty() {
        say!("No snapshot contains this path yet.")
    } else {
        let rows = past.versions.iter().rev().map(|version| {
            let VersionView { snapshot, entry, .. } = version;
            let now = if version.is_present { "  (current)" } else { "" };
            let former = version.former_path.as_ref();
            let former = former.map_or_default(|path| format!("  (as /{})", printable(path)));
            [
                shown(&snapshot.time),
                shown(&entry.mtime),
                size_of_entry(entry),
                author(version),
                format!("{}{now}{former}", snapshot.name),
            ]
        });
        let columns = [
            Left("AS OF", 19),
            Left("MODIFIED", 19),
            Right("SIZE", 13),
            Left("BY", 0),
            Left("SNAPSHOT", 0),
        ];
        print(&table(2, columns, rows));
    }
    if !past.deleted.is_empty() {
        let mut rows = Vec::new();
        if let hidden @ 1.. = past.deleted_total.saturating_sub(past.deleted.len() as u64) {
            rows.push([
                format!("({hidden} older entries are not shown)"),
                String::new(),
                String::new(),
                String::new(),
                String::new(),
            ]);
        }
        for version in past.deleted.iter().rev() {
            let VersionView { snapshot, entry, .. } = version;
            let name = printable(entry.path.rsplit('/').next().unwrap_or_default());
            let slash = if entry.kind == "directory" { "/" } else { "" };
            let removed_at = version
                .removed_at
                .as_deref()
                .map_or_else(|| "-".to_string(), shown);
            rows.push([
                shown(&snapshot.time),
                removed_at,
                author(version),
                size_of_entry(entry),
                name + slash,
            ]);
        }
        let columns = [
            Left("LAST SEEN", 19),
            Left("REMOVED", 0),
            Left("BY", 0),
            Right("SIZE", 13),
            Left("DELETED OR MOVED", 0),
        ];
        print(&format!("\n{}", table(2, columns, rows)));
    }
    if !past.exists || !past.deleted.is_empty() {
        say!("\nUse `quorumfs restore PATH` to recover a deleted file or directory.");
    }
}
