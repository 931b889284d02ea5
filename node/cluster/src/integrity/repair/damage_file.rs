//! The file `damage` in the data directory: the known bad replicas, and the errors of each disk. Without it,
//! a restart would make a damaged node look healthy until its next scrub pass.
//!
//! The file exists only while there is something to remember. It is a hint: a node checks each listed replica
//! again. All functions block.

use std::io;
use std::path::Path;

use quorumfs_blocks::disk::within_quota;
use quorumfs_node_storage::ErrorCounts;
use quorumfs_proto::{ChunkId, codec};
use quorumfs_runtime::atomic_file::{self, PRIVATE};
use quorumfs_runtime::directories::if_exists;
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
        let Some(bytes) = if_exists(std::fs::read(path))? else {
            return Ok(Damage::default());
        };
        let (version, fields) = codec::open_checked::<Damage>(&bytes)?;
        anyhow::ensure!(version == VERSION, "a newer version wrote it");
        Ok(codec::decode_fields(fields)?)
    }

    pub fn save(&self, path: &Path) -> io::Result<()> {
        if *self == Damage::default() {
            return if_exists(std::fs::remove_file(path)).map(drop);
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
