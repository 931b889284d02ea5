//! `quorumfs quota`: lists, shows, sets and removes directory quotas.

use bytesize::ByteSize;
use clap::Subcommand;
use quorumfs_api::endpoints::{GetQuota, ListQuotas, RemoveQuota, SetQuota};
use quorumfs_api::files::{DirectoryQuota, QuotaRequest, QuotaView};
use quorumfs_api_client::{Node, present};
use quorumfs_local::output::Column::{Left, Right};
use quorumfs_local::output::{print, say, size, table};

#[derive(Debug, Subcommand)]
pub enum QuotaAction {
    /// List the quotas with their usage.
    List {
        /// List only the quotas in this directory tree.
        #[arg(default_value = "")]
        path: String,
    },
    /// Show a directory's quota and usage.
    Get {
        /// Directory to show; defaults to the root of the filesystem.
        #[arg(default_value = "")]
        path: String,
    },
    /// Set the quota of a directory tree. An omitted limit means unlimited.
    Set {
        /// The directory; `/` for the whole filesystem.
        path: String,
        /// Maximum total size, such as 100GiB.
        #[arg(long)]
        bytes: Option<ByteSize>,
        /// Maximum number of files and directories.
        #[arg(long)]
        inodes: Option<u64>,
    },
    /// Remove a directory's quota.
    Remove {
        /// The directory; `/` for the whole filesystem.
        path: String,
    },
}

pub fn run(node: &Node, action: &QuotaAction, json: bool) -> anyhow::Result<()> {
    match action {
        QuotaAction::List { path } => {
            let path = path.as_bytes();
            present(&node.reply(ListQuotas { path })?, json, list)
        }
        QuotaAction::Get { path } => {
            let path = path.as_bytes();
            present(&node.reply(GetQuota { path })?, json, |quota| {
                say!("{}", text(&quota))
            })
        }
        QuotaAction::Set { path, bytes, inodes } => {
            let path = path.as_bytes();
            let body = &QuotaRequest {
                bytes: bytes.map(|bytes| bytes.as_u64()),
                inodes: *inodes,
            };
            node.call(SetQuota { path, body })
        }
        QuotaAction::Remove { path } => node.call(RemoveQuota {
            path: path.as_bytes(),
        }),
    }
}

fn list(directories: Vec<DirectoryQuota>) {
    if directories.is_empty() {
        return say!("No directory has a quota; `quorumfs quota set` sets one.");
    }
    let rows = directories.into_iter().map(|DirectoryQuota { path, quota, .. }| {
        [
            size(quota.used_bytes),
            quota.bytes.map_or("-".into(), size),
            quota.used_inodes.to_string(),
            quota.inodes.map_or("-".into(), |inodes| inodes.to_string()),
            format!("/{path}{}", if quota.counting { " (still counting)" } else { "" }),
        ]
    });
    let columns = [
        Right("USED", 10),
        Right("LIMIT", 10),
        Right("INODES", 10),
        Right("LIMIT", 10),
        Left("DIRECTORY", 0),
    ];
    print(&table(1, columns, rows));
}

fn text(quota: &QuotaView) -> String {
    let limit = |limit: Option<String>| limit.map_or(String::new(), |limit| format!(" of {limit}"));
    format!(
        "{}{} in {}{} files and directories{}",
        size(quota.used_bytes),
        limit(quota.bytes.map(size)),
        quota.used_inodes,
        limit(quota.inodes.map(|inodes| inodes.to_string())),
        if quota.counting { " (still counting)" } else { "" },
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_quota_is_one_line() {
        let quota = QuotaView {
            bytes: Some(10 << 30),
            inodes: None,
            used_bytes: 3 << 20,
            used_inodes: 7,
            counting: false,
        };
        assert_eq!(text(&quota), "3.0 MiB of 10.0 GiB in 7 files and directories");
    }
}
