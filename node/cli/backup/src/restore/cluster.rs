//! Mounts a cluster for a restore, and sends the requests for what that mount cannot do.

use std::collections::HashSet;
use std::path::{Path, PathBuf};

use quorumfs_api::access::{RESTORE_TOKEN_DAYS, Scope, TokenRequest};
use quorumfs_api::endpoints::{CreateSnapshot, GetPresentSettings, RevokeToken};
use quorumfs_api::snapshots::NewSnapshot;
use quorumfs_api::transfer::PresentSettings;
use quorumfs_api_client::Node;
use quorumfs_api_client::files::ATTACHMENTS;
use quorumfs_api_client::node_search::random_text;
use quorumfs_local::file_errors::{FileContext as _, if_exists};
use quorumfs_local::output::say_aside;
use quorumfs_local::temporary_mount::{TemporaryMount, Watchdog};
use quorumfs_proto::token_role::TokenRole;

use crate::local::create_private_dirs;
use crate::omissions::decoded;

/// A cluster, with a mount of its root. The fields are dropped in this order.
pub(super) struct Cluster<'a> {
    /// A connection with an administrator's rights.
    pub(super) node: &'a Node,
    pub(super) point: PathBuf,
    /// The name of the mount's virtual directory of snapshots.
    pub(super) snapshots_name: String,
    /// The settings before the restore.
    pub(super) present: PresentSettings,
    /// The directories that are excluded from snapshots.
    pub(super) excluded: HashSet<Vec<u8>>,
    mount: Option<TemporaryMount>,
    _watchdog: Watchdog,
    pub(super) token: MountToken<'a>,
}

/// A mount token, which is revoked when it is dropped.
pub(super) struct MountToken<'a> {
    node: &'a Node,
    pub(super) id: String,
}

impl Drop for MountToken<'_> {
    fn drop(&mut self) {
        if let Err(error) = self.node.call(RevokeToken { id: &self.id }) {
            say_aside!("cannot revoke the mount token {}: {error:#}", self.id);
        }
    }
}

impl<'a> Cluster<'a> {
    /// Mounts below the private directory `state`. A temporary directory could be removed recursively while
    /// the cluster is mounted in it.
    pub(super) fn mount(node: &'a Node, state: &Path) -> anyhow::Result<Cluster<'a>> {
        let request = TokenRequest {
            days: Some(RESTORE_TOKEN_DAYS),
            mount: true,
            ..TokenRequest::in_role(TokenRole::Restore, Scope::Write)
        };
        let created = quorumfs_api_client::tokens::send(node, &request)?.decode()?;
        let token = MountToken {
            node,
            id: created.view.id,
        };
        let present = node.call(GetPresentSettings)?;
        let exclusions = present.settings.exclusions.iter().map(|path| decoded(path));
        // An older backup has attachments, and a new cluster has not excluded them yet.
        let excluded = exclusions.chain([ATTACHMENTS.into()]).collect();
        let scratch = state.join(format!(".restore-{}", random_text()));
        create_private_dirs(&scratch).or_cannot("create", &scratch)?;
        let _watchdog = Watchdog::start(&scratch)?;
        // The backup may have an entry with any fixed name.
        let snapshots_name = format!(".snapshots-{}", random_text());
        let mount = TemporaryMount::new(
            &scratch,
            &created.token,
            &format!("rw,noatime,snapdir={snapshots_name}"),
        )?;
        Ok(Cluster {
            node,
            point: mount.point.clone(),
            snapshots_name,
            present,
            excluded,
            mount: Some(mount),
            _watchdog,
            token,
        })
    }

    /// Whether the cluster has no files, not even in a snapshot. One that an attacker or a script has emptied
    /// has settings that are newer than the backup's.
    pub(super) fn is_empty(&self) -> anyhow::Result<bool> {
        if self.point.read_dir()?.next().is_some() {
            return Ok(false);
        }
        for snapshot in if_exists(self.point.join(&self.snapshots_name).read_dir())?
            .into_iter()
            .flatten()
        {
            if if_exists(snapshot?.path().read_dir())?.is_some_and(|mut entries| entries.next().is_some()) {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// Takes a before-restore snapshot, and returns its name.
    pub(super) fn save(&self) -> anyhow::Result<String> {
        let request = NewSnapshot {
            name: None,
            before_restore: true,
        };
        let created = self.node.call(CreateSnapshot { body: &request })?;
        Ok(created.snapshot.name)
    }

    /// Unmounts, and fails unless all changes have been committed.
    pub(super) fn commit(&mut self) -> anyhow::Result<()> {
        self.mount.take().map_or(Ok(()), TemporaryMount::commit)
    }
}
