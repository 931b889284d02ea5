//! Omits a change that repeats what the same actor has just done to the same inode.
//!
//! An inode's record has an [`EventStamp`] with a digest of the actor, the second and the newest snapshot.
//!
//! Invariants:
//! - A change is merged only into the inode's last events. Undo relies on that: neither a snapshot nor
//!   another actor's event lies between the two.
//! - A stamp changes only in a record that is being written anyway.

use quorumfs_proto::journal::{Attribution, EventKind};
use quorumfs_proto::{SessionId, Timestamp, codec};
use siphasher::sip::SipHasher24;

use crate::tables::{EventStamp, StampDigest};
use crate::view::View;

const WRITTEN: u8 = 1;
const PERMISSIONS: u8 = 2;
const ATTRIBUTES: u8 = 4;

/// Returns the digest for the changes that `uid` makes in a command of `session` at `time`.
pub(super) fn digest(
    view: &View,
    session: SessionId,
    attribution: Option<&Attribution>,
    uid: Option<u32>,
    time: Timestamp,
) -> StampDigest {
    // No client knows this key, so none can choose a user ID that hides behind another actor's stamp.
    let key = view
        .signing_key()
        .and_then(|key| key.0.first_chunk::<16>().copied());
    // A gap is no event, so nothing that can be recorded is merged into it.
    let actor = attribution.map(|stated| (&stated.actor, stated.is_on_reserve));
    let facts = (
        session,
        actor,
        uid,
        time.seconds,
        view.summary.snapshots.last_id(),
    );
    let hash = SipHasher24::new_with_key(&key.unwrap_or_default()).hash(&codec::encode(&facts));
    let [a, b, c, d, e, f, ..] = hash.to_le_bytes();
    [a, b, c, d, e, f]
}

/// Returns the stamp of an inode after an event of `kind`. If that is `before`, the event is merged.
pub(super) fn stamp_after(before: Option<EventStamp>, digest: StampDigest, kind: EventKind) -> EventStamp {
    let added = match kind {
        EventKind::Created => WRITTEN | PERMISSIONS | ATTRIBUTES,
        EventKind::Written => WRITTEN,
        EventKind::Permissions => PERMISSIONS,
        EventKind::Attributes => ATTRIBUTES,
        EventKind::Linked | EventKind::Renamed | EventKind::Removed => 0,
    };
    let earlier = before.filter(|stamp| stamp.digest == digest);
    EventStamp {
        digest,
        kinds: added | earlier.map_or(0, |stamp| stamp.kinds),
    }
}
