//! Checks that the tables of the journal agree with each other.

use quorumfs_proto::InodeNumber;

use super::segments::{bit_of, segment_keys};
use super::tables::{
    ActorKey, JournalActors, JournalActs, JournalGaps, JournalRows, JournalSegments, JournalStart,
    RecordedDirectory,
};
use crate::fault::StorageFault;
use crate::store::overlay::KeyRange;
use crate::view::View;

/// # Panics
/// If an invariant does not hold.
pub(crate) fn check_journal(view: &View) -> Result<(), StorageFault> {
    let has_started = view.contains::<JournalStart>(&())?;
    assert_eq!(
        view.summary.recording.has_started(),
        has_started,
        "start of the journal"
    );
    let check_actor = |actor: ActorKey| {
        assert!(has_started, "something was recorded before the journal's start");
        let is_stored = view.contains::<JournalActors>(&actor);
        is_stored.map(|is_stored| assert!(is_stored, "actor {actor:016x} is missing"))
    };
    for row in view.layers.scan::<JournalRows>(KeyRange::ALL)? {
        let (index, row) = row?;
        assert!(
            row.events.is_sorted_by(|one, next| one.0 < next.0),
            "the events of entry {index} are out of order"
        );
        check_ancestry(index, &row.directories);
        for segment in segment_keys(index, &row) {
            let entries = view.get::<JournalSegments>(&segment)?.unwrap_or(0);
            assert_ne!(
                entries & bit_of(index),
                0,
                "entry {index} is not indexed under {segment:?}"
            );
        }
        for (number, change) in &row.events {
            let mut locations = change.from.iter().chain([&change.location]);
            assert!(
                (change.actor as usize) < row.actors.len()
                    && locations.all(|location| (location.directory as usize) < row.directories.len()),
                "event {number} of entry {index} refers to something that is not listed"
            );
            check_actor(row.actors[change.actor as usize])?;
        }
    }
    for row in view.layers.scan::<JournalActs>(KeyRange::ALL)? {
        check_actor(row?.1.actor)?;
    }
    for row in view.layers.scan::<JournalGaps>(KeyRange::ALL)? {
        let ((actor, index), gap) = row?;
        assert!(
            gap.first.index <= gap.last.index,
            "the gap at {index} ends before it begins"
        );
        check_ancestry(index, &gap.directories);
        check_actor(actor)?;
    }
    Ok(())
}

fn check_ancestry(index: u64, directories: &[RecordedDirectory]) {
    for (position, directory) in directories.iter().enumerate() {
        let is_rooted = match &directory.entry {
            Some((parent, _)) => (*parent as usize) < position,
            None => directory.inode == InodeNumber::ROOT,
        };
        assert!(
            is_rooted,
            "directory {} of entry {index} does not lead to the root",
            directory.inode
        );
    }
}
