//! The parts of a transaction from which [`super::apply`] charges the quotas when it finishes.

use quorumfs_proto::{Command, FileKind, InodeNumber, level};

use crate::tables::{DirentKey, InodeRecord};

/// The facts about a command that affect its charges.
#[derive(Default)]
pub(crate) struct Charges {
    /// The names that files have gained or lost.
    pub(super) file_names: Vec<(InodeNumber, DirentKey)>,
    /// Whether the command's growth was granted with write leases, saves a rejected change or is a restore's
    /// temporary excess, so that quotas do not reject it.
    pub(super) is_within_allowance: bool,
    /// The directory of the multipart upload that the command completes, and the size of its parts.
    pub(super) completed_upload: Option<(InodeNumber, u64)>,
}

impl Charges {
    pub(crate) fn of(command: &Command, feature_level: u32) -> Charges {
        Charges {
            is_within_allowance: feature_level >= level::WRITE_LEASES && command.is_within_allowance(),
            ..Charges::default()
        }
    }

    /// Lets a restore, or the copy of a rejected change, exceed the quotas.
    pub(crate) fn allow_overdraft(&mut self) {
        self.is_within_allowance = true;
    }

    /// Leaves the parts of a multipart upload out of the limits, provided that the command removes their
    /// `directory`.
    pub(crate) fn complete_upload(&mut self, directory: InodeNumber, part_bytes: u64) {
        self.completed_upload = Some((directory, part_bytes));
    }
}

/// How a loaded inode is charged. The default describes a new inode.
#[derive(Default)]
pub(crate) struct InodeCharge {
    /// Its allocated bytes before the mutation.
    pub(super) bytes_before: u64,
    /// Its quota usage before the mutation.
    pub(super) counted_before: Option<Counted>,
    pub(super) is_hard_linked: bool,
}

impl InodeCharge {
    pub(crate) fn of(stored: &InodeRecord) -> InodeCharge {
        InodeCharge {
            bytes_before: stored.attributes.allocated_bytes,
            counted_before: Counted::of(stored),
            is_hard_linked: stored.attributes.kind != FileKind::Directory && stored.attributes.links > 1,
        }
    }

    /// Whether the inode was linked before the mutation.
    pub(crate) fn was_linked(&self) -> bool {
        self.counted_before.is_some()
    }

    /// Whether it had several names before the mutation, or has since got another that may be foreign.
    pub(crate) fn is_hard_linked(&self) -> bool {
        self.is_hard_linked
    }
}

/// An inode's quota directory, and the bytes charged to it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Counted {
    pub(super) towards: InodeNumber,
    pub(super) bytes: u64,
}

impl Counted {
    /// Returns `None` for an unlinked inode: deleting a file must free quota immediately, even if the file is
    /// still open.
    pub(crate) fn of(record: &InodeRecord) -> Option<Counted> {
        (record.attributes.links > 0).then_some(Counted {
            towards: record.quota_directory,
            bytes: record.attributes.allocated_bytes,
        })
    }
}
