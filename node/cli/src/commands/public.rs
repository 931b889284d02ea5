//! `quorumfs public`: lists the S3 buckets that anybody may read, and changes them.

use anyhow::Context as _;
use clap::Subcommand;
use quorumfs_api::endpoints::{GetStatus, PublishBucket, WithdrawBucket};
use quorumfs_api::files::StatusPublicBucket;
use quorumfs_api_client::{Node, decode, encoded};
use quorumfs_local::output::{printable, say};

#[derive(Debug, Subcommand)]
pub enum PublicAction {
    /// List the public buckets.
    List,
    /// Let anybody read the objects of a bucket by their keys. Listings, snapshots and unfinished uploads
    /// stay private.
    Add {
        /// The bucket's directory, from the root of the filesystem.
        path: String,
    },
    /// Make a bucket private again, within five seconds on every node.
    Remove {
        /// The path with which it was made public.
        path: String,
    },
}

pub fn run(node: &Node, action: Option<&PublicAction>, json: bool) -> anyhow::Result<()> {
    match action {
        None | Some(PublicAction::List) => {
            let status = node.reply(GetStatus)?.json;
            let buckets = status.get("public_buckets").filter(|buckets| buckets.is_array());
            let buckets = buckets.context("the node is still starting")?;
            if json {
                say!("{buckets}");
                return Ok(());
            }
            let buckets: Vec<StatusPublicBucket> = decode(buckets)?;
            if buckets.is_empty() {
                say!("No bucket is public; `quorumfs public add` publishes one.");
            }
            for bucket in &buckets {
                say!("{}", describe(bucket));
            }
            Ok(())
        }
        Some(PublicAction::Add { path }) => {
            node.call(PublishBucket {
                path: path.as_bytes(),
            })?;
            if !json {
                let status = node.call(GetStatus)?;
                let name = encoded(path.trim_end_matches('/').rsplit('/').next().unwrap_or_default());
                match status.s3_endpoint {
                    Some(endpoint) => say!("Anybody can now read {endpoint}/{name}/KEY."),
                    None => say!(
                        "Anybody can now read /{name}/KEY from the nodes that run with --s3, which this one does not."
                    ),
                }
            }
            Ok(())
        }
        Some(PublicAction::Remove { path }) => node.call(WithdrawBucket {
            path: path.as_bytes(),
        }),
    }
}

/// Returns the path of a public bucket, and whether it is served.
pub fn describe(bucket: &StatusPublicBucket) -> String {
    let note = if bucket.served {
        ""
    } else if bucket.blocked {
        " (not served: it has a public access block; delete that with an S3 client, or run `quorumfs public remove`)"
    } else {
        " (not served: it was moved, deleted or replaced; run `quorumfs public add` or `remove`)"
    };
    format!("/{}{note}", printable(&bucket.path))
}
