//! The place to which a restore writes, and what it may destroy there.
//!
//! Paths are relative to [`Target::root`], which is the root of a cluster or an existing local directory.

use std::cell::{OnceCell, RefCell};
use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, ensure};
use quorumfs_api::transfer::Details;
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::output::{printable_path, say_aside};
use quorumfs_local::tree::{Directory, relative, split};

use super::access;
use super::cluster::Cluster;
use super::source::Source;
use crate::description::is_in_generation;
use crate::generations::Generation;
use crate::local::{child, sync};
use crate::metadata::{Abilities, mtime_of, set_mtime};
use crate::omissions::{decoded, rest_of, without_slash};

pub(super) struct Target<'a> {
    pub(super) root: Directory,
    /// The path of the copy.
    pub(super) to: Vec<u8>,
    /// How messages name the root.
    root_name: PathBuf,
    /// The length of the selected path in the backup.
    top_bytes: usize,
    pub(super) storage: Storage<'a>,
    pub(super) abilities: Abilities,
}

/// What holds the target, and thus what a restore can rely on.
pub(super) enum Storage<'a> {
    Local,
    Cluster(InCluster<'a>),
}

pub(super) struct InCluster<'a> {
    pub(super) cluster: &'a Cluster<'a>,
    /// The directory that the backup mirrors.
    mirrored: Vec<u8>,
    /// The buckets that anybody can read, parents first.
    public_buckets: Vec<Vec<u8>>,
    /// The root of the before-restore snapshot.
    saved: OnceCell<Directory>,
    /// The inodes to which this restore has added a name.
    linked: RefCell<HashSet<u64>>,
}

impl Storage<'_> {
    /// Whether a copy of a file in the target takes no space, and reads no data.
    pub(super) fn shares_data(&self) -> bool {
        matches!(self, Storage::Cluster(_))
    }

    /// Whether a replaced file gives its space back. In a cluster, the snapshot keeps it.
    pub(super) fn frees_replaced_files(&self) -> bool {
        matches!(self, Storage::Local)
    }

    /// Whether any mode, owner and time can be stored, also for a symbolic link.
    pub(super) fn stores_any_status(&self) -> bool {
        matches!(self, Storage::Cluster(_))
    }

    /// Makes `file` a reflink of the backup's file `saved`. Returns `false` if that is impossible.
    pub(super) fn clone_file(&self, saved: &File, file: &File) -> bool {
        matches!(self, Storage::Local) && rustix::fs::ioctl_ficlone(file, saved).is_ok()
    }

    /// Returns where a cluster's `path` is in the backup, if the backup mirrors it.
    fn in_backup<'p>(&self, path: &'p [u8]) -> Option<&'p [u8]> {
        match self {
            Storage::Local => None,
            Storage::Cluster(state) => rest_of(path, &state.mirrored).map(without_slash),
        }
    }
}

impl<'a> Target<'a> {
    pub(super) fn local(generation: &Generation, source: &Source, to: &Path) -> anyhow::Result<Target<'a>> {
        let to = std::path::absolute(to)?;
        // A symbolic link is followed only to a directory, and otherwise replaced.
        let existing = to.ancestors().find(|part| part.is_dir()).unwrap_or(&to);
        let root_name = existing.canonicalize().or_cannot("open", existing)?;
        ensure!(
            !root_name.starts_with(&generation.path) && !is_in_generation(&root_name),
            "{} is inside the backup, which must not change; choose another directory",
            to.display()
        );
        let rest = relative(to.strip_prefix(existing)?)?;
        let mut rest = rest.as_os_str().as_bytes();
        if rest.is_empty() && !source.is_directory() {
            rest = split(&source.top).1;
        }
        let root = Directory::open(&root_name).or_cannot("open", &root_name)?;
        let mtime = mtime_of(&root.entry().file().metadata()?);
        let abilities = Abilities::probe(&root);
        let _ = set_mtime(mtime, root.entry());
        Ok(Target {
            root,
            abilities,
            to: rest.to_vec(),
            root_name,
            top_bytes: source.top.len(),
            storage: Storage::Local,
        })
    }

    pub(super) fn in_cluster(
        source: &Source,
        cluster: &'a Cluster<'a>,
        to: &Path,
    ) -> anyhow::Result<Target<'a>> {
        let root = Directory::open(&cluster.point).or_cannot("open", &cluster.point)?;
        let mirrored = source.generation.directory.trim_matches('/').as_bytes().to_vec();
        let mut to = to.as_os_str().as_bytes().to_vec();
        let is_in_place = rest_of(&to, &mirrored).map(without_slash) == Some(&source.top);
        if !is_in_place && let Some((place, found)) = root.find(&to)? {
            ensure!(
                !(found.is_symlink() && place.is_dir()),
                "/{} is a symbolic link to a directory; give that directory with --to",
                String::from_utf8_lossy(&to)
            );
            if found.is_dir() && !source.is_directory() {
                to = child(&to, split(&source.top).1);
            }
        }
        let buckets = &cluster.present.settings.public_buckets;
        Ok(Target {
            root,
            to,
            root_name: "/".into(),
            abilities: Abilities::ALL,
            top_bytes: source.top.len(),
            storage: Storage::Cluster(InCluster {
                cluster,
                mirrored,
                public_buckets: Vec::from_iter(buckets.iter().map(|path| decoded(path))),
                saved: OnceCell::new(),
                linked: RefCell::default(),
            }),
        })
    }

    /// Returns the path of the copy of the selected entry `path`.
    pub(super) fn path_of(&self, path: &[u8]) -> Vec<u8> {
        match without_slash(&path[self.top_bytes..]) {
            [] => self.to.clone(),
            rest => child(&self.to, rest),
        }
    }

    /// Returns `path` as text for a message.
    pub(super) fn shown(&self, path: &[u8]) -> String {
        let whole = crate::local::below(&self.root_name, path);
        printable_path(&whole)
    }

    /// Returns the paths above the copy, beginning with the root.
    pub(super) fn ancestors(&self) -> Vec<&[u8]> {
        ancestors_of(&self.to)
    }

    /// Returns the metadata that the backup has for the cluster's directory `path`.
    pub(super) fn saved_ancestor(&self, source: &Source, path: &[u8]) -> Option<Details> {
        source.directory(self.storage.in_backup(path)?)
    }

    /// Returns a directory above the selection that keeps users out in the backup, and is not above the copy.
    pub(super) fn missing_private_ancestor<'s>(&self, source: &'s Source) -> Option<&'s [u8]> {
        let copy = self.storage.in_backup(&self.to);
        let mut above = ancestors_of(&source.top).into_iter();
        above.rfind(|path| {
            copy.is_none_or(|copy| rest_of(copy, path).is_none())
                && source
                    .directory(path)
                    .is_some_and(|saved| saved.mode & 0o001 == 0)
        })
    }

    /// Whether the directory `path` is itself excluded from snapshots.
    pub(super) fn is_excluded(&self, path: &[u8]) -> bool {
        matches!(&self.storage, Storage::Cluster(state) if state.cluster.excluded.contains(path))
    }

    /// Returns the buckets that anybody can read, parents first.
    pub(super) fn public_buckets(&self) -> &[Vec<u8>] {
        match &self.storage {
            Storage::Local => &[],
            Storage::Cluster(state) => &state.public_buckets,
        }
    }

    /// Whether the copy goes to the path from which it was backed up.
    pub(super) fn is_in_place(&self, source: &Source) -> bool {
        self.storage.in_backup(&self.to) == Some(&source.top)
    }

    /// Returns what `df` shows as free, unless that is unknown or says nothing.
    pub(super) fn free_bytes(&self, source: &Source) -> Option<u64> {
        let device = |directory: &Directory| Some(directory.entry().file().metadata().ok()?.dev());
        let is_meaningful = match &self.storage {
            // On the backup's own filesystem, a copy may be a reflink.
            Storage::Local => device(&self.root) != device(&source.files),
            // `df` shows a quota on the root, which gets back what the restore replaces.
            Storage::Cluster(state) => state
                .cluster
                .present
                .settings
                .quotas
                .iter()
                .all(|quota| !quota.path.is_empty()),
        };
        let found = rustix::fs::statvfs(self.root.entry().path()).ok()?;
        (is_meaningful && found.f_blocks > 0).then(|| found.f_bavail.saturating_mul(found.f_frsize))
    }

    /// Has a cluster take a snapshot, and returns its name. A restore that only adds can do without.
    pub(super) fn save(&self, is_required: bool) -> anyhow::Result<Option<String>> {
        let Storage::Cluster(state) = &self.storage else {
            return Ok(None);
        };
        let name = match state.cluster.save() {
            Err(error) if !is_required => {
                say_aside!("cannot take a snapshot, so the restore only adds files: {error:#}");
                return Ok(None);
            }
            saved => saved.context(
                "cannot take the snapshot that keeps what the restore replaces; nothing was changed",
            )?,
        };
        let path = child(state.cluster.snapshots_name.as_bytes(), name.as_bytes());
        let saved = self
            .root
            .below(&path)
            .context("cannot open the before-restore snapshot")?;
        state.saved.get_or_init(|| saved);
        Ok(Some(name))
    }

    /// Notes that the restore has added a name to the file `found`, which explains its new change time.
    pub(super) fn note_link(&self, found: &fs::Metadata) {
        if let Storage::Cluster(state) = &self.storage {
            state.linked.borrow_mut().insert(found.ino());
        }
    }

    /// Fails unless the entry `live` at `path` can be brought back after it has been destroyed. A local
    /// directory makes no such promise.
    pub(super) fn require_saved(&self, path: &[u8], live: &fs::Metadata) -> anyhow::Result<()> {
        let Storage::Cluster(state) = &self.storage else {
            return Ok(());
        };
        let saved = state.saved.get().map(|root| root.find(path)).transpose()?;
        let changed = |found: &fs::Metadata| (found.ctime(), found.ctime_nsec());
        let is_saved = saved.flatten().is_some_and(|(_, saved)| {
            // Adding or replacing one name of a file sets the change time that its other names show.
            let is_same = (saved.len(), mtime_of(&saved)) == (live.len(), mtime_of(live))
                && (changed(&saved) == changed(live)
                    || saved.nlink() > live.nlink()
                    || state.linked.borrow().contains(&live.ino()));
            saved.file_type() == live.file_type() && (live.is_dir() || is_same)
        });
        ensure!(
            is_saved,
            "it has changed since the before-restore snapshot, so it stays; stop the application that writes it, and repeat the restore"
        );
        Ok(())
    }

    /// Gives a cluster's directory the public access block of `saved`, before any file arrives in it.
    pub(super) fn block_public_access(&self, path: &[u8], saved: &Details) -> io::Result<()> {
        match self.storage {
            Storage::Cluster(_) if !saved.xattrs.is_empty() => {
                access::block_public_access(self.root.below(path)?.entry(), saved)
            }
            _ => Ok(()),
        }
    }

    /// Makes a local copy durable.
    pub(super) fn sync(&self) -> anyhow::Result<()> {
        match File::open(self.root.entry().path()) {
            Ok(root) => sync(&root).context("cannot write the restored files")?,
            // A directory that this user cannot read gives no descriptor for its filesystem.
            Err(_) => rustix::fs::sync(),
        }
        Ok(())
    }
}

/// Returns the paths above `path`, beginning with the root.
pub(super) fn ancestors_of(path: &[u8]) -> Vec<&[u8]> {
    let slashes = (0..path.len()).filter(|index| path[*index] == b'/');
    let ends = (!path.is_empty()).then_some(0).into_iter().chain(slashes);
    ends.map(|end| &path[..end]).collect()
}
