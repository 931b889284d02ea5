//! The IDs of volumes and snapshots, and their directories in the cluster.
//!
//! The driver's own directories lie outside those of Docker, where pruning could reach them. Their IDs are
//! `NAME@INODE`, so a late call cannot hit a successor of the same name. The ID of a static volume is the
//! path of any directory.

pub use quorumfs_api_client::files::VOLUME_SNAPSHOTS as SNAPSHOTS;
use quorumfs_proto::Sha256;

use crate::request::VolumeName;

pub const VOLUMES: &str = "csi/volumes";
/// The directory that contains all that the driver stores.
pub const TOP: &str = "csi";
/// The subdirectory with the files of a volume or snapshot.
pub const FILES: &str = "files";
/// Longer names are replaced by their digests, because an ID may have 128 bytes.
const NAME_BYTES_MAX: usize = 100;

/// A directory that the driver has created, in [`VOLUMES`] or [`SNAPSHOTS`].
#[derive(Clone, derive_more::Display)]
#[display("{name}@{inode}")]
pub struct Handle {
    pub name: VolumeName,
    pub inode: u64,
}

impl Handle {
    pub fn parse(id: &str) -> Option<Handle> {
        let (name, inode) = id.split_once('@')?;
        let handle = Handle {
            name: name.to_string().try_into().ok()?,
            inode: inode.parse().ok()?,
        };
        (name.len() <= NAME_BYTES_MAX && handle.to_string() == id).then_some(handle)
    }
}

#[derive(derive_more::Display)]
pub enum VolumeId {
    Dynamic(Handle),
    /// A path without its leading slash.
    #[display("/{_0}")]
    Static(String),
}

impl VolumeId {
    /// Accepts only one spelling of each ID, because two would be attached and mounted independently.
    pub fn parse(id: &str) -> Option<VolumeId> {
        let Some(path) = id.strip_prefix('/') else {
            return Handle::parse(id).map(VolumeId::Dynamic);
        };
        let is_plain = path
            .split('/')
            .all(|name| !matches!(name, "" | "." | "..") && !name.contains('\0'));
        (is_plain || path.is_empty()).then(|| VolumeId::Static(path.into()))
    }

    /// The directory that is mounted.
    pub fn directory(&self) -> String {
        match self {
            VolumeId::Dynamic(handle) => format!("{VOLUMES}/{}/{FILES}", handle.name),
            VolumeId::Static(path) => path.clone(),
        }
    }

    /// The name under which workers keep the mount, and the cluster the attachment.
    pub fn key(&self) -> VolumeName {
        match self {
            VolumeId::Dynamic(Handle { name, inode }) => valid(format!("{name}.{inode}")),
            VolumeId::Static(path) => valid(format!("static-{}", digest(path))),
        }
    }
}

/// Returns the directory name for the name of a new volume or snapshot, which may be any text.
pub fn directory_name(name: &str) -> VolumeName {
    match VolumeName::try_from(name.to_string()) {
        Ok(plain) if name.len() <= NAME_BYTES_MAX => plain,
        _ => valid(Sha256::of(name.as_bytes()).to_string()),
    }
}

/// Returns 16 hexadecimal digits that stand for `text`.
pub fn digest(text: &str) -> String {
    hex::encode(&Sha256::of(text.as_bytes()).0[..8])
}

fn valid(name: String) -> VolumeName {
    name.try_into()
        .expect("it is short, and consists of names and digits")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_have_one_spelling() {
        for id in ["pvc-1@7", "/", "/a b/ü"] {
            assert_eq!(VolumeId::parse(id).unwrap().to_string(), id);
        }
        let long = format!("{}@1", "a".repeat(255));
        for id in ["", "a", "a@07", "a@+7", "../a@7", "/a/", "//a", "/a/../b", &long] {
            assert!(VolumeId::parse(id).is_none(), "{id}");
        }
    }

    #[test]
    fn any_name_gives_a_short_id() {
        for name in ["../a", "ü", &"a".repeat(128)] {
            let id = format!("{}@{}", directory_name(name), u64::MAX);
            assert!(id.len() <= 128 && VolumeId::parse(&id).is_some(), "{id}");
        }
    }
}
