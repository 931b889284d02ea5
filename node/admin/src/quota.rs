//! `quorumfs quota`: shows, sets and removes directory quotas.

use reqwest::Method;
use serde::Deserialize;
use serde_json::json;

use crate::arguments::QuotaAction;
use crate::node::{Node, encoded};
use crate::output::say;
use crate::status::size;

#[derive(Deserialize)]
struct Quota {
    bytes: Option<u64>,
    inodes: Option<u64>,
    used_bytes: u64,
    used_inodes: u64,
    counting: bool,
}

pub fn run(node: &Node, action: &QuotaAction, json: bool) -> anyhow::Result<()> {
    let url = |path: &str| format!("/quota/{}", encoded(path));
    match action {
        QuotaAction::Get { path } if json => {
            say!("{}", node.get::<serde_json::Value>(&url(path))?);
        }
        QuotaAction::Get { path } => say!("{}", text(&node.get(&url(path))?)),
        QuotaAction::Set { path, bytes, inodes } => {
            let limits = json!({"bytes": bytes.map(|bytes| bytes.as_u64()), "inodes": inodes});
            node.send_json(&Method::PUT, &url(path), Some(&limits))?;
        }
        QuotaAction::Remove { path } => drop(node.send(&Method::DELETE, &url(path))?),
    }
    Ok(())
}

fn text(quota: &Quota) -> String {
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
        let quota = Quota {
            bytes: Some(10 << 30),
            inodes: None,
            used_bytes: 3 << 20,
            used_inodes: 7,
            counting: false,
        };
        assert_eq!(text(&quota), "3.0 MiB of 10.0 GiB in 7 files and directories");
    }
}
