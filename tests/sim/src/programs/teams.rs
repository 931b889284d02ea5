//! Each mount saves files as Samba does, below a default ACL, and looks at those of the others. Every file
//! has the ACL that goes with its mode, and the label that its writer set before that mode (P5).
//!
//! The default ACL is on the root, so the other workloads of the run inherit it too.

use bytes::Bytes;
use quorumfs_proto::command::XattrMode;
use quorumfs_proto::{Acl, AclKind, FsError};
use rand::seq::IndexedRandom as _;

use super::{Program, Work};
use crate::bursts;
use crate::content::unique;
use crate::files::{Mount, Outcome};
use crate::history::Act;
use crate::time::sleep_up_to;

const PATH: &str = "/teams";
const LABEL: &[u8] = b"user.label";
const TEAM: u32 = 100;
const FINAL_MODE: u16 = 0o460;

/// Returns an ACL that gives all rights to everybody, and names `group`.
pub fn acl_for(group: u32) -> Bytes {
    let entries = [(0x01, !0), (0x04, !0), (0x08, group), (0x10, !0), (0x20, !0)];
    let entries = entries.map(|(tag, id): (u8, u32)| [[tag, 0, 7, 0], id.to_le_bytes()].concat());
    [vec![2, 0, 0, 0], entries.concat()].concat().into()
}

/// The inverse of [`acl_for`].
pub fn group_of(acl: &[u8]) -> u32 {
    u32::from_le_bytes(*acl[24..].first_chunk().expect("five entries"))
}

impl Mount {
    pub async fn set_xattr(&self, path: &str, name: &[u8], value: Bytes) -> Outcome {
        let set = async |inode| self.fs.set_xattr(inode, name, value, XattrMode::Set).await;
        self.change("setxattr", Act::Permissions, path, set).await
    }

    pub async fn xattr(&self, path: &str, name: &[u8]) -> Outcome<Bytes> {
        self.on("getxattr", path, async |inode| {
            self.fs.get_xattr(inode, name).await
        })
        .await
    }
}

pub struct Teams;

async fn save(mount: &Mount) -> Outcome {
    let directory = format!("{PATH}/{}", mount.number);
    mount.mkdir_if_missing(&directory).await?;
    let value = unique();
    let path = format!("{directory}/{value}");
    mount.create(&path, value, 100).await?;
    mount.set_xattr(&path, LABEL, path.clone().into()).await?;
    mount.chmod(&path, FINAL_MODE).await?;
    bursts::note_end();
    check(mount, &path).await
}

async fn check(mount: &Mount, path: &str) -> Outcome {
    let mode = mount.stat(path, |file| file.mode).await?;
    let acl = mount.xattr(path, AclKind::Access.name().as_bytes()).await?;
    let default = Acl::decode(&acl_for(TEAM))?.expect("it has entries");
    // The writer may set the final mode between the two calls.
    let is_expected = [mode, FINAL_MODE]
        .map(|mode| default.with_mode(mode).encode())
        .contains(&acl);
    assert!(
        is_expected,
        "P5: {path} has the mode {mode:o} and the ACL {:?}",
        Acl::decode(&acl)
    );
    match mount.xattr(path, LABEL).await {
        Err(FsError::NoAttribute) if mode != FINAL_MODE => {}
        label => assert_eq!(label?, path, "P5: the label"),
    }
    Ok(())
}

async fn look(mount: &Mount) -> Outcome {
    let Some(directory) = mount.list(PATH).await?.choose(&mut rand::rng()).cloned() else {
        return Ok(());
    };
    for name in mount.list(&format!("{PATH}/{directory}")).await?.iter().take(5) {
        check(mount, &format!("{PATH}/{directory}/{name}")).await?;
    }
    Ok(())
}

impl Program for Teams {
    fn path(&self) -> &'static str {
        PATH
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            mount
                .set_xattr("", AclKind::Default.name().as_bytes(), acl_for(TEAM))
                .await?;
            mount.mkdir(PATH).await
        })
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            sleep_up_to(400).await;
            if rand::random_bool(0.8) {
                save(mount).await
            } else {
                look(mount).await
            }
        })
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            for directory in mount.list(PATH).await? {
                for name in mount.list(&format!("{PATH}/{directory}")).await? {
                    check(mount, &format!("{PATH}/{directory}/{name}")).await?;
                }
            }
            Ok(())
        })
    }
}
