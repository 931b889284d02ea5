//! Drafts: the directories in which volumes, snapshots and attachments are prepared, so that each appears
//! whole, by a rename.
//!
//! Invariants: the temporary snapshot of a clone exists only while its draft does, so listing the drafts
//! finds all leftovers. A draft that this process is working on is never swept, and one of another worker
//! only after a day.

use std::collections::HashSet;
use std::fs::{self, File, Permissions};
use std::os::unix::fs::{PermissionsExt as _, fchown};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use jiff::Timestamp;
use parking_lot::Mutex;
use quorumfs_api::access::TokenRequest;
use quorumfs_api::endpoints::{CreateSnapshot, DeleteSnapshot, RestorePath};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::snapshots::{NewSnapshot, RestoreRequest};
use quorumfs_api_client::files::{VOLUME_DRAFTS as DRAFTS, exclusion_of};
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::output::say_aside;
use quorumfs_local::temporary_mount::{self, TemporaryMount};
use quorumfs_proto::token_role::{TokenRole, VolumePurpose};
use rustix::fs::{Mode, OFlags, ResolveFlags};
use tonic::Status;

use super::checks::Parameters;
use super::ids::{FILES, TOP, digest};
use super::store::{exclude_attachments, names_in};
use crate::cluster::{Cluster, token_request};
use crate::contact::Contact;

const SNAPSHOT_PREFIX: &str = "csi-clone-";
/// The age at which the draft of another worker counts as abandoned.
const ABANDONED_S: i64 = 86_400;
/// The local directory for temporary mounts. No volume can have this name.
const MOUNTS: &str = ".drafts";
/// Pods of any user can write to a new volume. Its parent keeps the users of other mounts out.
const DEFAULT_MODE: u32 = 0o777;

pub struct Drafts {
    contact: Arc<Contact>,
    host_name: String,
    /// Stands for this plugin in the names of its drafts.
    owner: String,
    mounts: PathBuf,
    active: Mutex<HashSet<String>>,
    sweeping: Mutex<()>,
}

/// A directory that is removed when it is dropped, unless it was published.
pub struct Draft<'a> {
    drafts: &'a Drafts,
    cluster: &'a Cluster,
    /// `TIME-OWNER-RANDOM`.
    name: String,
    is_published: bool,
}

impl Drafts {
    pub fn new(contact: Arc<Contact>, host_name: &str, state: &Path) -> Drafts {
        Drafts {
            contact,
            host_name: host_name.to_string(),
            owner: digest(&format!("{host_name}{}", state.display())),
            mounts: state.join(MOUNTS),
            active: Mutex::default(),
            sweeping: Mutex::default(),
        }
    }

    /// Creates a draft that contains the empty directory `inside`, if that is given.
    pub fn begin<'a>(&'a self, cluster: &'a Cluster, inside: Option<&str>) -> anyhow::Result<Draft<'a>> {
        let name = format!(
            "{}-{}-{:08x}",
            Timestamp::now().as_second(),
            self.owner,
            rand::random::<u32>()
        );
        self.active.lock().insert(name.clone());
        let draft = Draft {
            drafts: self,
            cluster,
            name,
            is_published: false,
        };
        cluster.close(TOP, true)?;
        cluster.make_directories(&inside.map_or_else(|| draft.path(), |name| draft.below(name)))?;
        Ok(draft)
    }

    /// Removes the drafts of calls that have failed or were killed.
    pub fn sweep(&self) {
        let Some(_sweeping) = self.sweeping.try_lock() else {
            return;
        };
        // The refresh reports an outage.
        let Ok(cluster) = self.contact.connect(Duration::ZERO) else {
            return;
        };
        // The call that has created them may have failed to exclude them.
        exclude_attachments(&cluster);
        for name in names_in(&cluster, DRAFTS).ok().flatten().unwrap_or_default() {
            let [time, owner, _] = Vec::from_iter(name.split('-'))[..] else {
                continue;
            };
            let is_old = time
                .parse()
                .is_ok_and(|time: i64| Timestamp::now().as_second().saturating_sub(time) > ABANDONED_S);
            if (owner == self.owner || is_old)
                && !self.active.lock().contains(&name)
                && let Err(error) = self.remove(&cluster, &name)
            {
                say_aside!("cannot remove /{DRAFTS}/{name} yet: {error:#}");
            }
        }
    }

    fn remove(&self, cluster: &Cluster, name: &str) -> anyhow::Result<()> {
        self.end_mount(cluster, name)?;
        delete_snapshot(cluster, name)?;
        cluster.remove_tree(&format!("{DRAFTS}/{name}"))
    }

    fn token_role(&self, draft: &str) -> TokenRole {
        let digest = digest(draft)[..8].to_string();
        TokenRole::Volume {
            worker: self.host_name.clone(),
            purpose: VolumePurpose::Draft { digest },
        }
    }

    fn end_mount(&self, cluster: &Cluster, draft: &str) -> anyhow::Result<()> {
        let directory = self.mounts.join(draft);
        if directory.exists() {
            temporary_mount::clean_up(&directory)?;
            fs::remove_dir(&directory).or_cannot("remove", &directory)?;
        }
        cluster.revoke_where(|token, _| token.role == self.token_role(draft))
    }
}

fn delete_snapshot(cluster: &Cluster, draft: &str) -> anyhow::Result<()> {
    let name = &format!("{SNAPSHOT_PREFIX}{draft}");
    cluster
        .node
        .call_unless(ErrorCode::NoSnapshot, DeleteSnapshot { name })
}

impl Draft<'_> {
    pub fn path(&self) -> String {
        format!("{DRAFTS}/{}", self.name)
    }

    pub fn below(&self, name: &str) -> String {
        format!("{}/{name}", self.path())
    }

    /// Closes the draft to all users but root. With `files`, it also sets the owner and mode of an empty
    /// volume.
    pub fn set_permissions(&self, files: Option<Parameters>) -> anyhow::Result<()> {
        self.set_permissions_at(&self.below(FILES), files)
    }

    /// Does the same for a volume that is prepared at the path `volume`.
    ///
    /// The HTTP API cannot set a mode, so this mounts the cluster for a moment.
    pub fn set_permissions_at(&self, volume: &str, files: Option<Parameters>) -> anyhow::Result<()> {
        let directory = self.drafts.mounts.join(&self.name);
        let request = TokenRequest {
            days: Some(1),
            ..token_request(self.drafts.token_role(&self.name), "")
        };
        fs::create_dir_all(&directory).or_cannot("create", &directory)?;
        let token = self.cluster.create_token(&request)?;
        let mount = TemporaryMount::new(&directory, &token.token, "dirsync")?;
        let set = |path: &str, mode: u32, uid: u32, gid: u32| {
            // Any client that may write to the root could put a symbolic link into this path.
            let flags = OFlags::DIRECTORY | OFlags::CLOEXEC;
            let opened = rustix::fs::openat2(
                File::open(&mount.point)?,
                path,
                flags,
                Mode::empty(),
                ResolveFlags::NO_SYMLINKS,
            )?;
            let opened = File::from(opened);
            fchown(&opened, Some(uid), Some(gid))?;
            opened.set_permissions(Permissions::from_mode(mode))?;
            opened.sync_all()
        };
        set(&self.path(), 0o700, 0, 0).context("cannot set the mode of a new directory")?;
        if let Some(Parameters { mode, uid, gid, .. }) = files {
            set(
                volume,
                mode.unwrap_or(DEFAULT_MODE),
                uid.unwrap_or(0),
                gid.unwrap_or(0),
            )
            .context("cannot set the mode of a new volume")?;
        }
        mount.commit()?;
        self.drafts.end_mount(self.cluster, &self.name)
    }

    /// Fills the draft with the files of `source` as they are at one moment, sharing their data. Returns
    /// their size in bytes.
    ///
    /// The snapshot is deleted again, because it retains the old data of the entire cluster.
    pub fn copy(&self, source: &str) -> anyhow::Result<u64> {
        let refuse = |excluded: &str| {
            Status::failed_precondition(format!(
                "/{excluded} is excluded from snapshots, so a copy would lack its files; see `quorumfs snapshot include --help`"
            ))
        };
        let node = &self.cluster.node;
        if let Some(excluded) = exclusion_of(node, source)? {
            bail!(refuse(&excluded));
        }
        let name = Some(format!("{SNAPSHOT_PREFIX}{}", self.name));
        node.reply(CreateSnapshot {
            body: &NewSnapshot {
                name: name.clone(),
                before_restore: false,
            },
        })?;
        let request = RestoreRequest {
            snapshot: name,
            at: None,
            to: Some(self.below(FILES)),
            depth: None,
            dry_run: false,
        };
        let restored = node.with_timeout(None).call(RestorePath {
            path: source.as_bytes(),
            body: &request,
        })?;
        if let Some(excluded) = restored.excluded.first() {
            bail!(refuse(excluded));
        }
        delete_snapshot(self.cluster, &self.name)?;
        Ok(restored.bytes)
    }

    /// Renames the draft to `name` in `parent`, unless that exists.
    pub fn publish(mut self, parent: &str, name: &str) -> anyhow::Result<()> {
        self.cluster.make_directories(parent)?;
        self.cluster.rename(&self.path(), &format!("{parent}/{name}"))?;
        self.is_published = true;
        Ok(())
    }
}

impl Drop for Draft<'_> {
    fn drop(&mut self) {
        if !self.is_published {
            // The sweep tries again.
            let _ = self.drafts.remove(self.cluster, &self.name);
        }
        self.drafts.active.lock().remove(&self.name);
    }
}
