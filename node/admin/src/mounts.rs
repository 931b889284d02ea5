//! `quorumfs mounts`: lists the mounts of the cluster, and evicts one.
//!
//! Mounts describe themselves, so no text of theirs is printed with its control characters.

use quorumfs_api::access::MountView;

use crate::arguments::MountsAction;
use crate::node::{Node, encoded};
use crate::output::Column::Fit;
use crate::output::{print, printable, say, table};
use crate::status::size;
use crate::token;

/// A mount that has been silent for this long has missed a keep-alive.
const SILENT_S_MIN: u64 = 10;

pub fn run(node: &Node, action: Option<&MountsAction>, json: bool) -> anyhow::Result<()> {
    match action {
        None | Some(MountsAction::List) if json => say!("{}", node.json("/mounts")?),
        None | Some(MountsAction::List) => print(&listing(&node.get::<Vec<MountView>>("/mounts")?)),
        Some(MountsAction::Evict { session }) => {
            node.delete(&format!("/mounts/{}", encoded(session)))?;
            if !json {
                say!(
                    "The session has ended, and its locks are released. A running mount reconnects unless its token is revoked."
                );
            }
        }
    }
    Ok(())
}

fn listing(mounts: &[MountView]) -> String {
    if mounts.is_empty() {
        return "The filesystem is not mounted anywhere.\n".to_string();
    }
    let known = |text: Option<String>| text.unwrap_or_else(|| "-".to_string());
    let row = |mount: &MountView| {
        [
            mount.session.clone(),
            mount.location.clone(),
            known(mount.address.clone()),
            known(mount.version.clone()),
            known(mount.token.as_ref().map(|token| token.name.clone())),
            mount
                .token
                .as_ref()
                .map_or_else(|| "all files".to_string(), token::access),
            known(mount.read_bytes.map(size)),
            known(mount.written_bytes.map(size)),
            mount.locked_files.to_string(),
        ]
        .map(|cell| printable(&cell))
    };
    let headings = [
        "SESSION", "MOUNT", "ADDRESS", "VERSION", "TOKEN", "SCOPE", "READ", "WRITTEN", "LOCKS",
    ];
    let mut text = table(2, headings.map(|heading| Fit(heading, 0)), mounts.iter().map(row));
    for mount in mounts {
        let silence = (mount.silent_s >= SILENT_S_MIN).then(|| format!("silent for {} s", mount.silent_s));
        for note in silence.iter().chain(&mount.warning) {
            text += &printable(&format!("{} ({}): {note}", mount.location, mount.session));
            text.push('\n');
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_mount_cannot_forge_lines_and_its_silence_is_shown() {
        let mounts = serde_json::json!([{"session": "1f", "location": "a:/b\nc", "opened": "", "silent_s": 40, "locked_files": 2}]);
        assert_eq!(
            listing(&serde_json::from_value::<Vec<MountView>>(mounts).unwrap()),
            "SESSION  MOUNT   ADDRESS  VERSION  TOKEN  SCOPE      READ  WRITTEN  LOCKS\n\
             1f       a:/b?c  -        -        -      all files  -     -        2\n\
             a:/b?c (1f): silent for 40 s\n"
        );
    }
}
