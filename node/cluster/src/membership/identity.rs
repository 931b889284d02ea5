//! The node's identity, stored in its data directory.
//!
//! The identity consists of the slot (node ID), the incarnation and, once known, the cluster's ID and initial
//! members. The incarnation is chosen at random when the directory is first used. A wiped directory thus
//! becomes a new member, never an old voter that has forgotten its vote. A process locks the directory while
//! using it, and reads the identity before it starts Raft.
//!
//! The file is TOML, and is replaced through `identity.toml.new`. The incarnation has 16 hexadecimal digits
//! and is never 0; the cluster ID has 32. Keys that are false or empty are left out, and unknown keys and
//! versions are rejected. A directory that has other files but no identity is rejected; `lock`, `lost+found`
//! and `identity.toml.new` do not count as other files.

use std::fs::{File, OpenOptions};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};

use nix::unistd::{AccessFlags, access};
use parking_lot::Mutex;
use quorumfs_proto::{Addresses, ClusterId, Member, NodeId};
use quorumfs_runtime::atomic_file::{self, PRIVATE};
use quorumfs_runtime::directories::{create_private_dirs, if_exists};
use serde::{Deserialize, Serialize};

use quorumfs_node_storage::private_files::{FILE_MODE, make_private};

/// The version of the directory's layout, if the node has no further disks.
const DIRECTORY_VERSION: u32 = 2;
/// The version once it has had one. A binary that only supports version 2 would take the chunks on that disk
/// for lost.
const DIRECTORY_VERSION_MAX: u32 = 3;
/// The oldest version that can be upgraded. Version 1 stores the metadata in a plain redb file. Version 2
/// uses checksummed blocks, which a binary that only supports version 1 would mistake for corruption.
const DIRECTORY_VERSION_MIN: u32 = 1;
const IDENTITY_FILE: &str = "identity.toml";
const LOCK_FILE: &str = "lock";

/// Why a data directory cannot be used. Each message includes its cause.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// A system call failed.
    #[error("cannot {what} {}: {error}", path.display())]
    Io {
        /// The action that failed.
        what: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        error: std::io::Error,
    },
    /// Another process uses the directory.
    #[error("data directory {} is in use by another process", .0.display())]
    InUse(PathBuf),
    /// The directory belongs to another slot.
    #[error("data directory {} belongs to slot {found}, but this node was started with --slot {wanted}; give it its own directory", path.display())]
    OtherSlot {
        /// Path of the directory.
        path: PathBuf,
        /// The slot the directory belongs to.
        found: u16,
        /// The slot configured.
        wanted: u16,
    },
    /// The directory is not empty but has no identity file.
    #[error("data directory {} is not empty but holds no {IDENTITY_FILE}; it is not a QuorumFS data directory, or it is corrupt", .0.display())]
    NoIdentity(PathBuf),
    /// The identity cannot be read.
    #[error("{}: {reason}", path.display())]
    Malformed {
        /// Path of the identity file.
        path: PathBuf,
        /// The parse error.
        reason: String,
    },
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct IdentityFile {
    version: u32,
    slot: u16,
    incarnation: String,
    /// Whether the directory belonged to another incarnation before; such a node joins, it never creates a
    /// cluster.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    reborn: bool,
    /// Whether this incarnation has ever had a log. If so, an empty log means that its Raft state was lost.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    took_part: bool,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    cluster: Option<String>,
    /// The log index at which an audit found that this node's metadata differs from the majority's. If set,
    /// the metadata must not be used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    contradicted_at: Option<u64>,
    /// Files of the previous incarnation that have not been quarantined yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    leaves_behind: Option<Remains>,
    /// The clusters that this one replaced through manual recovery, after they lost their majority.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    replaces: Vec<String>,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    members: Vec<MemberEntry>,
}

/// Files of a discarded incarnation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct Remains {
    /// Names in the directory.
    names: Vec<String>,
    /// The subdirectory to move the files to.
    to: String,
}

/// The contents of the identity file.
#[derive(Clone, Debug, Default)]
struct Identity {
    id: NodeId,
    reborn: bool,
    took_part: bool,
    contradicted_at: Option<u64>,
    leaves_behind: Option<Remains>,
    replaces: Vec<ClusterId>,
    membership: Option<Membership>,
    /// The version of the file that was read.
    version: u32,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberEntry {
    slot: u16,
    incarnation: String,
    grpc: String,
    http: String,
}

/// The cluster a data directory belongs to.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Membership {
    /// The cluster's ID.
    pub cluster: ClusterId,
    /// The initial members, including this node; empty if this node joined later. Membership changes are
    /// stored in the Raft log, not here.
    pub initial_members: Vec<Member>,
}

/// A locked data directory and its identity.
#[derive(Debug)]
pub struct DataDirectory {
    path: PathBuf,
    id: NodeId,
    // Locked for reading, and while the file is written.
    identity: Mutex<Identity>,
    marked_disk: Option<PathBuf>,
    _lock: File,
}

impl DataDirectory {
    /// Opens the directory; creates it and its identity if it does not exist or is empty.
    pub fn open(path: &Path, slot: u16) -> Result<DataDirectory, IdentityError> {
        create_private_dirs(path).map_err(io("create data directory", path))?;
        let file_path = path.join(IDENTITY_FILE);
        // Check before writing anything, because the directory may belong to another application.
        if !file_path.exists() && has_other_files(path).map_err(io("list", path))? {
            return Err(IdentityError::NoIdentity(path.to_path_buf()));
        }
        let lock_path = path.join(LOCK_FILE);
        let lock = OpenOptions::new()
            .create(true)
            .truncate(false)
            .write(true)
            .mode(FILE_MODE)
            .open(&lock_path)
            .map_err(io("open", &lock_path))?;
        let lock = take_lock(lock, path)?;
        make_private(path);

        if !file_path.try_exists().map_err(io("read", &file_path))? {
            write(path, &Identity::new(slot)).map_err(io("write identity in", path))?;
        }
        let directory = DataDirectory::load(path, slot, lock)?;
        let found = directory.identity.lock().clone();
        if let Some(remains) = &found.leaves_behind {
            quarantine(path, remains)?;
        }
        // Write the new version before any store is converted, so that an older binary cannot misread the
        // directory.
        if found.leaves_behind.is_some() || found.version < DIRECTORY_VERSION {
            directory.change(|identity| identity.leaves_behind = None)?;
        }
        Ok(directory)
    }

    /// Locks and reads an existing directory. Unlike [`DataDirectory::open`], this modifies nothing.
    pub fn inspect(path: &Path, slot: u16) -> Result<DataDirectory, IdentityError> {
        // A directory without a lock file, such as a restored backup, is not in use by any node.
        let lock = File::open(path.join(LOCK_FILE)).or_else(|_| File::open(path));
        let lock = take_lock(lock.map_err(io("open data directory", path))?, path)?;
        DataDirectory::load(path, slot, lock)
    }

    fn load(path: &Path, slot: u16, lock: File) -> Result<DataDirectory, IdentityError> {
        let identity = read(path, slot)?;
        Ok(DataDirectory {
            path: path.to_path_buf(),
            id: identity.id,
            identity: Mutex::new(identity),
            marked_disk: None,
            _lock: lock,
        })
    }

    /// Fails where [`DataDirectory::open`] would, unless the directory is only in use. Neither locks nor
    /// changes it.
    pub fn require_usable(path: &Path, slot: u16) -> Result<(), IdentityError> {
        let writable =
            |path: &Path| access(path, AccessFlags::W_OK).map_err(|errno| io("write", path)(errno.into()));
        match read(path, slot) {
            Err(IdentityError::Io { error, .. }) if error.kind() == std::io::ErrorKind::NotFound => {
                if path.exists() && has_other_files(path).map_err(io("list", path))? {
                    return Err(IdentityError::NoIdentity(path.to_path_buf()));
                }
            }
            found => drop(found?),
        }
        // What is missing is created in the nearest directory that exists.
        let lock = path.join(LOCK_FILE);
        lock.ancestors()
            .find(|path| path.exists())
            .map_or(Ok(()), writable)
    }

    /// Rejects a directory with an unsupported layout version. Other problems are detected when it is opened.
    pub(super) fn require_known_version(path: &Path) -> Result<(), String> {
        check_version(&std::fs::read_to_string(path.join(IDENTITY_FILE)).unwrap_or_default())
    }

    /// Returns the ID of this node.
    pub fn id(&self) -> NodeId {
        self.id
    }

    /// Returns the path of the directory.
    pub fn path(&self) -> &Path {
        &self.path
    }

    /// Whether neither the directory nor one of the node's disks has ever belonged to a cluster or to an
    /// earlier incarnation.
    pub fn is_fresh(&self) -> bool {
        let identity = self.identity.lock();
        !identity.reborn && identity.membership.is_none() && self.marked_disk.is_none()
    }

    /// Records a configured disk that belongs to a cluster although this directory is new. Such a node must
    /// not bootstrap another.
    pub fn set_marked_disk(&mut self, disk: Option<PathBuf>) {
        self.marked_disk = disk;
    }

    /// Returns the disk recorded by [`DataDirectory::set_marked_disk`].
    pub fn marked_disk(&self) -> Option<&Path> {
        self.marked_disk.as_deref()
    }

    /// Durably raises the version to that of a node with further disks.
    pub fn note_disks(&self) -> Result<(), IdentityError> {
        self.change(|identity| identity.version = DIRECTORY_VERSION_MAX)
    }

    /// Returns the clusters that this node's cluster replaced through a manual recovery.
    pub fn replaced(&self) -> Vec<ClusterId> {
        self.identity.lock().replaces.clone()
    }

    /// Whether this incarnation has had a log ([`DataDirectory::note_took_part`]).
    pub fn took_part(&self) -> bool {
        self.identity.lock().took_part
    }

    /// Records that this incarnation has a log. Durable when it returns.
    pub fn note_took_part(&self) -> Result<(), IdentityError> {
        self.change(|identity| identity.took_part = true)
    }

    /// Returns the log index recorded by [`DataDirectory::note_contradicted`].
    pub fn contradicted_at(&self) -> Option<u64> {
        self.identity.lock().contradicted_at
    }

    /// Durably records that the metadata differs from the majority's at entry `index`, so that it is not used
    /// again before a rebuild.
    pub fn note_contradicted(&self, index: u64) -> Result<(), IdentityError> {
        self.change(|identity| identity.contradicted_at = Some(index))
    }

    /// Discards this incarnation by writing a new identity without a cluster. The directory must then be
    /// reopened before any further use, which quarantines the files named in `lost`. Chunks are kept.
    ///
    /// The identity is written before the files are moved, so that a crash cannot leave the old identity able
    /// to vote without its log.
    ///
    /// # Errors
    /// [`IdentityError::Io`]; the call can be retried.
    pub fn discard_state(&self, lost: &[&str]) -> Result<(), IdentityError> {
        let remains = Remains {
            names: lost.iter().map(|name| name.to_string()).collect(),
            to: format!("damaged-{:016x}", self.id.incarnation),
        };
        let next = Identity {
            reborn: true,
            version: self.identity.lock().version,
            leaves_behind: Some(remains),
            ..Identity::new(self.id.slot)
        };
        self.change(|identity| *identity = next)
    }

    /// Returns the cluster of the directory; `None` until this incarnation has been bound to a cluster.
    pub fn membership(&self) -> Option<Membership> {
        self.identity.lock().membership.clone()
    }

    /// Whether this node's cluster replaced `cluster` through a manual recovery.
    pub fn replaces(&self, cluster: ClusterId) -> bool {
        self.identity.lock().replaces.contains(&cluster)
    }

    /// Durably rebinds the directory to `cluster`, which replaces a cluster that has lost its majority.
    pub fn replace(&self, cluster: ClusterId) -> Result<(), IdentityError> {
        self.change(|identity| {
            let next = Membership {
                cluster,
                initial_members: Vec::new(),
            };
            // The audit result came from the old cluster's majority, which no longer exists.
            identity.contradicted_at = None;
            let before = identity.membership.replace(next);
            identity.replaces.extend(before.map(|before| before.cluster));
        })
    }

    /// Durably binds the directory to a cluster.
    pub fn bind(&self, membership: Membership) -> Result<(), IdentityError> {
        self.change(|identity| identity.membership = Some(membership))
    }

    fn change(&self, change: impl FnOnce(&mut Identity)) -> Result<(), IdentityError> {
        let mut identity = self.identity.lock();
        let mut next = identity.clone();
        change(&mut next);
        write(&self.path, &next).map_err(io("write identity in", &self.path))?;
        *identity = next;
        Ok(())
    }
}

impl Identity {
    /// Returns a new identity without a cluster.
    fn new(slot: u16) -> Identity {
        let incarnation = rand::random_range(1..=u64::MAX);
        Identity {
            id: NodeId { slot, incarnation },
            version: DIRECTORY_VERSION,
            ..Identity::default()
        }
    }
}

pub(super) fn io(what: &'static str, path: &Path) -> impl FnOnce(std::io::Error) -> IdentityError + use<> {
    let path = path.to_path_buf();
    move |error| IdentityError::Io { what, path, error }
}

fn take_lock(file: File, directory: &Path) -> Result<File, IdentityError> {
    file.try_lock()
        .map_err(|_| IdentityError::InUse(directory.to_path_buf()))?;
    Ok(file)
}

/// Reads the identity in `directory`, and checks that it belongs to `slot`.
fn read(directory: &Path, slot: u16) -> Result<Identity, IdentityError> {
    let path = directory.join(IDENTITY_FILE);
    let text = std::fs::read_to_string(&path).map_err(io("read", &path))?;
    let identity = parse(&text).map_err(|reason| IdentityError::Malformed { path, reason })?;
    if identity.id.slot != slot {
        return Err(IdentityError::OtherSlot {
            path: directory.to_path_buf(),
            found: identity.id.slot,
            wanted: slot,
        });
    }
    Ok(identity)
}

/// Durably quarantines the files of an earlier incarnation. Missing files are assumed to have been moved
/// already.
fn quarantine(directory: &Path, remains: &Remains) -> Result<(), IdentityError> {
    let to = directory.join(&remains.to);
    create_private_dirs(&to).map_err(io("create", &to))?;
    for name in &remains.names {
        let from = directory.join(name);
        if_exists(std::fs::rename(&from, to.join(name))).map_err(io("quarantine", &from))?;
    }
    for changed in [&to, directory] {
        File::open(changed)
            .and_then(|changed| changed.sync_all())
            .map_err(io("flush", changed))?;
    }
    Ok(())
}

fn write(directory: &Path, identity: &Identity) -> std::io::Result<()> {
    let membership = identity.membership.as_ref();
    let file = IdentityFile {
        version: identity.version.max(DIRECTORY_VERSION),
        slot: identity.id.slot,
        incarnation: format!("{:016x}", identity.id.incarnation),
        reborn: identity.reborn,
        took_part: identity.took_part,
        contradicted_at: identity.contradicted_at,
        leaves_behind: identity.leaves_behind.clone(),
        replaces: identity.replaces.iter().map(ClusterId::to_string).collect(),
        cluster: membership.map(|m| m.cluster.to_string()),
        members: membership
            .iter()
            .flat_map(|m| &m.initial_members)
            .map(entry_of)
            .collect(),
    };
    let text = toml::to_string(&file).map_err(std::io::Error::other)?;
    let path = directory.join(IDENTITY_FILE);
    quorumfs_blocks::disk::within_quota(|| atomic_file::save(&path, text.as_bytes(), PRIVATE))
}

fn entry_of(member: &Member) -> MemberEntry {
    MemberEntry {
        slot: member.id.slot,
        incarnation: format!("{:016x}", member.id.incarnation),
        grpc: member.addresses.grpc.clone(),
        http: member.addresses.http.clone(),
    }
}

/// Parses only the version, because a newer format may have different fields.
fn check_version(text: &str) -> Result<(), String> {
    #[derive(Deserialize)]
    struct Versioned {
        version: u32,
    }
    match toml::from_str(text) {
        Ok(Versioned { version }) if !(DIRECTORY_VERSION_MIN..=DIRECTORY_VERSION_MAX).contains(&version) => {
            Err(format!(
                "directory version {version} is not supported; this release supports {DIRECTORY_VERSION_MIN} to {DIRECTORY_VERSION_MAX}"
            ))
        }
        _ => Ok(()),
    }
}

fn parse(text: &str) -> Result<Identity, String> {
    check_version(text)?;
    let file: IdentityFile = toml::from_str(text).map_err(|e| e.to_string())?;
    let cluster_of = |text: &String| {
        ClusterId::from_hex(text).ok_or_else(|| format!("cluster {text:?} is not 32 hex digits"))
    };
    let node = |slot, text: &str| {
        u64::from_str_radix(text, 16)
            .map(|incarnation| NodeId { slot, incarnation })
            .map_err(|e| format!("incarnation {text:?}: {e}"))
    };
    let mut identity = Identity {
        id: node(file.slot, &file.incarnation)?,
        reborn: file.reborn,
        took_part: file.took_part,
        contradicted_at: file.contradicted_at,
        leaves_behind: file.leaves_behind,
        replaces: file.replaces.iter().map(cluster_of).collect::<Result<_, _>>()?,
        membership: None,
        version: file.version,
    };
    let Some(cluster) = file.cluster else {
        return Ok(identity);
    };
    let cluster = cluster_of(&cluster)?;
    let mut initial_members = Vec::new();
    for MemberEntry {
        slot,
        incarnation,
        grpc,
        http,
    } in file.members
    {
        initial_members.push(Member {
            id: node(slot, &incarnation)?,
            addresses: Addresses { grpc, http },
        });
    }
    identity.membership = Some(Membership {
        cluster,
        initial_members,
    });
    Ok(identity)
}

/// Whether a directory has files that a new data directory cannot have.
fn has_other_files(path: &Path) -> std::io::Result<bool> {
    for entry in std::fs::read_dir(path)? {
        let name = entry?.file_name();
        if name != LOCK_FILE && name != "lost+found" && name != format!("{IDENTITY_FILE}.new").as_str() {
            return Ok(true);
        }
    }
    Ok(false)
}

#[cfg(test)]
mod tests;
