//! A runaway job, which creates entries of one kind. It sends many in each command, as a mount does with its
//! deferred changes, because that makes a run cheap.

use bytes::Bytes;
use quorumfs_client::ClusterExt as _;
use quorumfs_proto::command::{IfExists, NewInode, NewKind, Target, XattrMode};
use quorumfs_proto::limits::{NAME_BYTES_MAX, SYMLINK_BYTES_MAX, XATTR_VALUE_BYTES_MAX};
use quorumfs_proto::{Command, InodeNumber, Name, Operation, SymlinkTarget, XattrName};
use rand::random_range;

use crate::files::{Mount, Outcome};
use crate::time::sleep_ms;

/// The directory of all its entries.
pub const JOB: &str = "/job";
/// The pause after each command. It keeps the job at about 10 MB/s.
const PAUSE_MS: u64 = 25;
/// The number of [`Filler::SmallFiles`] in a command's worth that have data.
const FILES_WITH_DATA: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Filler {
    /// Empty files, whose deletion first takes more space than it frees.
    ShortNames,
    LongNames,
    SmallFiles,
    Symlinks,
    Xattrs,
}

impl Filler {
    /// Creates about `count` entries in the new directory `name` of the job.
    pub async fn create(self, mount: &Mount, name: &str, count: usize) -> Outcome {
        let path = format!("{JOB}/{name}");
        mount.mkdir(&path).await?;
        let directory = mount.stat(&path, |attributes| attributes.inode).await?;
        let per_command = match self {
            Filler::ShortNames | Filler::LongNames | Filler::SmallFiles => 256,
            Filler::Symlinks => 64,
            Filler::Xattrs => 4,
        };
        for first in (0..count).step_by(per_command) {
            let entries = (0..per_command).flat_map(|at| self.operations(directory, first + at, at));
            mount.client.mutate(Command::of(entries.collect()), &[]).await?;
            if self == Filler::SmallFiles {
                for number in first..first + FILES_WITH_DATA {
                    mount.create(&format!("{path}/data-{number}"), 3, 1000).await?;
                }
            }
            sleep_ms(PAUSE_MS).await;
        }
        Ok(())
    }

    /// Returns the operations that create the entry `number`, which is entry `at` of its command.
    fn operations(self, directory: InodeNumber, number: usize, at: usize) -> Vec<Operation> {
        let width = if self == Filler::LongNames {
            NAME_BYTES_MAX
        } else {
            1
        };
        let kind = if self == Filler::Symlinks {
            let target = vec![b'x'; random_range(2000..=SYMLINK_BYTES_MAX)];
            NewKind::Symlink(SymlinkTarget::new(target).expect("a target"))
        } else {
            NewKind::File
        };
        let creation = Operation::Create {
            parent: Target::Inode(directory),
            name: Name::new(format!("{number:0width$}")).expect("a name"),
            inode: NewInode {
                kind,
                mode: 0o644,
                uid: 0,
                gid: 0,
            },
            existing: IfExists::Refuse,
        };
        let xattr = (self == Filler::Xattrs).then(|| Operation::SetXattr {
            inode: Target::Created(2 * at as u16),
            name: XattrName::new(b"user.filler".to_vec()).expect("a name"),
            value: Bytes::from(vec![1; XATTR_VALUE_BYTES_MAX >> random_range(0..3)]),
            mode: XattrMode::Set,
        });
        std::iter::once(creation).chain(xattr).collect()
    }
}
