//! The file `damage` in the data directory: the known bad replicas, and the errors of each disk. Without it,
//! a restart would make a damaged node look healthy until its next scrub pass.
//!
//! The file exists only while there is something to remember. It is a hint: a node checks each listed replica
//! again. All functions block.

use std::io::{self, ErrorKind};
use std::path::Path;

use quorumfs_blocks::disk::within_quota;
use quorumfs_node_storage::ErrorCounts;
use quorumfs_proto::{ChunkId, codec};
use quorumfs_runtime::atomic_file::{self, PRIVATE};
use serde::{Deserialize, Serialize};

const VERSION: u8 = 1;

/// The contents of the file.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Damage {
    pub replicas: Vec<ChunkId>,
    pub disks: ErrorCounts,
}

impl Damage {
    pub fn load(path: &Path) -> anyhow::Result<Damage> {
        let bytes = match std::fs::read(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Damage::default()),
            bytes => bytes?,
        };
        let (version, fields) = codec::open_checked::<Damage>(&bytes)?;
        anyhow::ensure!(version == VERSION, "a newer version wrote it");
        Ok(codec::decode_fields(fields)?)
    }

    pub fn save(&self, path: &Path) -> io::Result<()> {
        if *self == Damage::default() {
            return match std::fs::remove_file(path) {
                Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
                removed => removed,
            };
        }
        let bytes = codec::encode_checked_as(VERSION, self);
        within_quota(|| atomic_file::save(path, &bytes, PRIVATE))
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::SessionId;

    use super::*;

    #[test]
    fn damage_survives_a_restart() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("damage");
        let mut damage = Damage::default();
        damage.replicas.push(ChunkId {
            session: SessionId(u64::MAX),
            counter: 1,
        });
        damage.disks.add(Path::new("/a"), 7);
        for expected in [damage, Damage::default()] {
            expected.save(&path).unwrap();
            assert_eq!(Damage::load(&path).unwrap(), expected);
        }
        std::fs::write(&path, "torn").unwrap();
        assert!(Damage::load(&path).is_err());
    }
}
