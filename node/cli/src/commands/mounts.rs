//! `quorumfs mounts`: lists the mounts of the cluster, and evicts or fences one.
//!
//! Mounts describe themselves, so no text of theirs is printed with its control characters.

use clap::Subcommand;
use quorumfs_api::access::{MountState, MountView};
use quorumfs_api::endpoints::{EvictMount, FenceMount, ListMounts};
use quorumfs_api_client::Node;
use quorumfs_local::output::{print, printable, say, size, text_table};

use crate::credentials;

/// A mount that has been silent for this long has missed a keep-alive.
const SILENT_S_MIN: u64 = 10;

#[derive(Debug, clap::Args)]
pub struct MountSelection {
    /// Also list mounts that have lost their session and may return, and those fenced within the last day.
    #[arg(long)]
    pub all: bool,
}

#[derive(Debug, Subcommand)]
pub enum MountsAction {
    /// List the mounts with their version, scope, traffic and locked files (the default).
    List(MountSelection),
    /// End the session of a mount, which releases its locks.
    ///
    /// Its applications get I/O errors on the files that they had locked. A mount that is still running
    /// continues with a new session; to keep it out, use `quorumfs mounts fence`.
    Evict {
        /// The session, as shown by `quorumfs mounts`.
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        session: String,
    },
    /// Shut a mount out, before you start its services on another machine.
    ///
    /// Once this succeeds, the mount changes nothing and holds no locks. One from `join` cannot be mounted
    /// again until its identity file is deleted. Changes that it does not commit within four seconds are
    /// lost. The mount need not be reachable.
    Fence {
        /// The session, as shown by `quorumfs mounts --all`.
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        session: String,
    },
}

pub fn run(node: &Node, all: bool, action: Option<&MountsAction>, json: bool) -> anyhow::Result<()> {
    let done = match action {
        None => return list(node, all, json),
        Some(MountsAction::List(selection)) => return list(node, all || selection.all, json),
        Some(MountsAction::Evict { session }) => {
            node.call(EvictMount { session })?;
            "The session has ended, and its locks are released. A running mount reconnects; `quorumfs mounts fence` keeps it out."
        }
        Some(MountsAction::Fence { session }) => {
            node.call(FenceMount { session })?;
            "The mount is fenced: it changes nothing and holds no locks. Stop its applications before you mount it again."
        }
    };
    if !json {
        say!("{done}");
    }
    Ok(())
}

fn list(node: &Node, all: bool, json: bool) -> anyhow::Result<()> {
    if json {
        let all = all.then_some(true);
        say!("{}", node.reply(ListMounts { all })?.json);
        return Ok(());
    }
    let mut mounts = node.call(ListMounts { all: Some(true) })?;
    let hidden = mounts.extract_if(.., |mount| !all && mount.state != MountState::Active);
    let absent = hidden.filter(|mount| mount.state == MountState::Absent).count();
    if absent == 0 || !mounts.is_empty() {
        print(&listing(&mounts));
    }
    if absent > 0 {
        say!("Absent mounts that may return: {absent}. `quorumfs mounts --all` lists them.");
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
                .map_or_else(|| "all files".to_string(), credentials::access),
            known(mount.read_bytes.map(size)),
            known(mount.written_bytes.map(size)),
            mount.locked_files.to_string(),
        ]
    };
    let headings = [
        "SESSION", "MOUNT", "ADDRESS", "VERSION", "TOKEN", "SCOPE", "READ", "WRITTEN", "LOCKS",
    ];
    let mut text = text_table(headings, mounts.iter().map(row));
    for mount in mounts {
        let seconds = mount.silent_s;
        let state = match mount.state {
            MountState::Fenced => Some("fenced".to_string()),
            MountState::Absent => Some(format!("absent for {seconds} s, and may return")),
            _ => (seconds >= SILENT_S_MIN).then(|| format!("silent for {seconds} s")),
        };
        if let Some(note) = state {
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
        let mount = MountView {
            session: "1f".into(),
            location: "a:/b\nc".into(),
            silent_s: 40,
            locked_files: 2,
            ..MountView::default()
        };
        assert_eq!(
            listing(&[mount]),
            "SESSION  MOUNT   ADDRESS  VERSION  TOKEN  SCOPE      READ  WRITTEN  LOCKS\n\
             1f       a:/b?c  -        -        -      all files  -     -        2\n\
             a:/b?c (1f): silent for 40 s\n"
        );
    }
}
