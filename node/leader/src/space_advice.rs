//! Explains full disks for the status, HTTP 507 and the logs of mounts: how much snapshots hold, and which
//! command frees it.
//!
//! The cluster cannot tell ransomware from an intended change. The advice therefore mentions restoring first,
//! and names only snapshots of states that a user has already replaced by a restore.

use bytesize::ByteSize;
use quorumfs_metadata::MetadataStore;
use quorumfs_proto::snapshot::SnapshotKind;

use super::snapshots::SnapshotKeeper;

/// A smaller amount is not worth deleting a snapshot for.
const WORTH_NAMING_BYTES: u64 = 1 << 20;
/// Maximum number of snapshots in a suggested command.
const NAMES_MAX: usize = 8;

/// The space that only snapshots use.
#[derive(Default)]
struct HeldSpace {
    bytes: u64,
    /// The part that a locked snapshot contains.
    locked_bytes: u64,
    /// The newest before-restore snapshots, and the part that deleting them frees.
    replaced: (Vec<String>, u64),
}

/// Returns the advice, based on the keeper's last count.
pub fn space_advice(keeper: &SnapshotKeeper, metadata: &MetadataStore) -> String {
    let view = metadata.view();
    let figures = keeper.figures();
    let protections = keeper.protections();
    let is_unlocked = |id| view.locked_until(id).is_none();
    let mut replaced = Vec::from_iter(view.snapshots());
    replaced.retain(|snapshot| snapshot.kind == SnapshotKind::BeforeRestore && is_unlocked(snapshot.id));
    let replaced = &replaced[replaced.len().saturating_sub(NAMES_MAX)..];
    // The leader deletes unprotected snapshots as soon as that frees space.
    let is_unprotected = |id| !protections.contains_key(&id);
    let freed =
        figures.freed_by(|id| is_unprotected(id) || replaced.iter().any(|snapshot| snapshot.id == id));
    let bytes = figures.freed_by(|_| true).data_bytes();
    let held = HeldSpace {
        bytes,
        locked_bytes: bytes.saturating_sub(figures.freed_by(is_unlocked).data_bytes()),
        replaced: (
            replaced
                .iter()
                .map(|snapshot| snapshot.name.to_string())
                .collect(),
            freed
                .data_bytes()
                .saturating_sub(figures.freed_by(is_unprotected).data_bytes()),
        ),
    };
    held.advice()
}

impl HeldSpace {
    fn advice(&self) -> String {
        let mut sentences = vec![format!(
            "snapshots hold {} of deleted or overwritten data",
            ByteSize(self.bytes)
        )];
        if self.bytes >= WORTH_NAMING_BYTES {
            sentences.push(
                "If files were damaged, restore them before you delete any snapshot: \
                 `quorumfs restore PATH --at SNAPSHOT` works on full disks"
                    .into(),
            );
        }
        if self.locked_bytes >= WORTH_NAMING_BYTES {
            sentences.push(format!(
                "{} cannot be freed until snapshot locks expire",
                ByteSize(self.locked_bytes)
            ));
        }
        let (names, freed_bytes) = &self.replaced;
        sentences.push(if *freed_bytes >= WORTH_NAMING_BYTES {
            format!(
                "Once you have checked the restored files, `quorumfs snapshot delete {}` frees {}",
                quorumfs_text::operands(names),
                ByteSize(*freed_bytes)
            )
        } else if self.bytes - self.locked_bytes >= WORTH_NAMING_BYTES {
            "To free unwanted data, run `quorumfs snapshot delete NAME...` for all snapshots that contain it \
             (see `quorumfs snapshot list --long`), or `quorumfs snapshot purge PATH`"
                .into()
        } else {
            "Add disk space, or delete files (see `quorumfs du`) and any snapshots that contain them".into()
        });
        sentences.join(". ")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleting_snapshots_is_suggested_only_if_it_frees_space() {
        let advice = |mebibytes: u64, locked: u64| {
            let held = HeldSpace {
                bytes: mebibytes << 20,
                locked_bytes: locked << 20,
                ..HeldSpace::default()
            };
            held.advice()
        };
        assert!(!advice(0, 0).contains("snapshot delete"));
        assert!(!advice(50, 50).contains("snapshot delete"));
        let partly_locked = advice(50, 20);
        let (before, _) = partly_locked.split_once("snapshot delete").expect("a command");
        for part in ["hold 50.0 MiB", "quorumfs restore", "20.0 MiB cannot"] {
            assert!(before.contains(part), "{partly_locked}");
        }
    }
}
