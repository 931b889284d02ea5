//! The place to which a restore writes, and what it may destroy there.
//!
//! Paths are relative to [`Target::root`], which is the root of a cluster or an existing local directory.

use std::cell::{OnceCell, RefCell};
use std::collections::{BTreeMap, HashSet};
use std::fs::{self, File, Permissions};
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
use super::disk::OnDisk;
use super::source::Source;
use super::views::{Live, Saved as _, ancestors_of};
use crate::description::is_in_generation;
use crate::generations::Generation;
use crate::local::{below, child, open_up, sync};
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
    /// The earlier permissions of the directories that this user had to open up, and must close again.
    opened_up: RefCell<BTreeMap<Vec<u8>, Permissions>>,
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
    /// Whether any mode, owner and time can be stored, also for a symbolic link.
    pub(super) fn stores_any_status(&self) -> bool {
        matches!(self, Storage::Cluster(_))
    }

    /// Makes `file` a reflink of the backup's file `saved`. Returns `false` if that is impossible.
    pub(super) fn clone_file(&self, saved: &File, file: &File) -> bool {
        matches!(self, Storage::Local) && rustix::fs::ioctl_ficlone(file, saved).is_ok()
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
            opened_up: RefCell::default(),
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
            opened_up: RefCell::default(),
            storage: Storage::Cluster(InCluster {
                cluster,
                mirrored,
                public_buckets: Vec::from_iter(buckets.iter().map(|path| decoded(path))),
                saved: OnceCell::new(),
                linked: RefCell::default(),
            }),
        })
    }

    /// Returns a directory above the selection that keeps users out in the backup, and is not above the copy.
    pub(super) fn missing_private_ancestor<'s>(&self, source: &'s Source) -> Option<&'s [u8]> {
        let copy = self.in_backup(&self.to);
        let mut above = ancestors_of(&source.top).into_iter();
        above.rfind(|path| {
            copy.is_none_or(|copy| rest_of(copy, path).is_none())
                && source
                    .directory(path)
                    .is_some_and(|saved| saved.mode & 0o001 == 0)
        })
    }

    /// Whether the copy goes to the path from which it was backed up.
    pub(super) fn is_in_place(&self, source: &Source) -> bool {
        self.in_backup(&self.to) == Some(&source.top)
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

    /// Notes that the directory `path` has its final permissions, so that it is not closed again.
    pub(super) fn note_finished(&self, path: &[u8]) {
        self.opened_up.borrow_mut().remove(path);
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

impl Live for Target<'_> {
    type Found = OnDisk;
    type Tree = Directory;

    fn root(&self) -> &Directory {
        &self.root
    }

    fn to(&self) -> &[u8] {
        &self.to
    }

    fn top_bytes(&self) -> usize {
        self.top_bytes
    }

    fn in_backup<'p>(&self, path: &'p [u8]) -> Option<&'p [u8]> {
        match &self.storage {
            Storage::Local => None,
            Storage::Cluster(state) => rest_of(path, &state.mirrored).map(without_slash),
        }
    }

    fn shown(&self, path: &[u8]) -> String {
        printable_path(&below(&self.root_name, path))
    }

    fn is_excluded(&self, path: &[u8]) -> bool {
        matches!(&self.storage, Storage::Cluster(state) if state.cluster.excluded.contains(path))
    }

    fn public_buckets(&self) -> &[Vec<u8>] {
        match &self.storage {
            Storage::Local => &[],
            Storage::Cluster(state) => &state.public_buckets,
        }
    }

    fn shares_data(&self) -> bool {
        matches!(self.storage, Storage::Cluster(_))
    }

    fn frees_replaced_files(&self) -> bool {
        matches!(self.storage, Storage::Local)
    }

    fn has_details(&self, found: &OnDisk, details: &Details) -> io::Result<bool> {
        self.abilities.is_at(details, found.entry()?)
    }

    fn open_up(&self, path: &[u8], found: &OnDisk) -> io::Result<()> {
        if !self.abilities.owners
            && let Some(permissions) = open_up(&found.place, &found.metadata)?
        {
            self.opened_up.borrow_mut().insert(path.to_vec(), permissions);
        }
        Ok(())
    }
}

impl Drop for Target<'_> {
    fn drop(&mut self) {
        for (path, permissions) in self.opened_up.take().into_iter().rev() {
            if let Ok(directory) = self.root.below(&path) {
                let _ = fs::set_permissions(directory.entry().path(), permissions);
            }
        }
    }
}
