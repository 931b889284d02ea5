//! The commands in flight that settle queue entries or file data.
//!
//! A saved queue records them, so that its replay can ask the cluster what has become of each. Invariant: a
//! command stays in the table until its outcome is recorded, and recording an outcome twice changes nothing.

use std::collections::BTreeMap;

use parking_lot::{Mutex, MutexGuard};
use quorumfs_proto::{InodeNumber, RequestId, SessionSecret};
use serde::{Deserialize, Serialize};

tokio::task_local! {
    /// The number of the flight whose command this task is sending.
    static CURRENT: u64;
}

/// What a command settles if it succeeds. Saved queues store this.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Settles {
    /// The number of its last queue entry, or 0.
    pub(crate) through: u64,
    pub(crate) files: Vec<SettledData>,
}

/// The data of one file in a command.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SettledData {
    pub(crate) inode: InodeNumber,
    /// The sequence of the last pack of the file's buffer, or 0.
    pub(crate) last: u64,
    /// Whether the command has the held append, if there is one.
    pub(crate) appends: bool,
}

/// A command that may have been sent. Saved queues store this.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Attempt {
    pub(crate) request: RequestId,
    pub(crate) secret: SessionSecret,
    pub(crate) settles: Settles,
}

#[derive(Debug, Default)]
pub(crate) struct Table {
    last: u64,
    flights: BTreeMap<u64, (Settles, Option<(RequestId, SessionSecret)>)>,
    /// Whether there is a saved queue, which must learn of each mutation before it is sent.
    pub(crate) is_watched: bool,
}

impl Table {
    pub(crate) fn attempts(&self) -> Vec<Attempt> {
        let sent = self.flights.values().filter_map(|(settles, sent)| {
            sent.map(|(request, secret)| Attempt {
                request,
                secret,
                settles: settles.clone(),
            })
        });
        sent.collect()
    }
}

/// The lock is taken before all others.
#[derive(Debug, Default)]
pub(crate) struct Flights(Mutex<Table>);

/// A command's place in the table.
pub(crate) struct Flight<'a>(&'a Flights, u64);

impl Flights {
    pub(crate) fn lock(&self) -> MutexGuard<'_, Table> {
        self.0.lock()
    }

    pub(crate) fn begin(&self, settles: Settles) -> Flight<'_> {
        let table = &mut *self.lock();
        table.last += 1;
        table.flights.insert(table.last, (settles, None));
        Flight(self, table.last)
    }

    /// Records that this task is about to send `request`. Returns [`Table::is_watched`].
    pub(crate) fn note_request(&self, request: RequestId, secret: SessionSecret) -> bool {
        let table = &mut *self.lock();
        if let Ok(Some((_, sent))) = CURRENT.try_with(|number| table.flights.get_mut(number)) {
            *sent = Some((request, secret));
        }
        table.is_watched
    }
}

impl Flight<'_> {
    /// Runs `sending`, which sends the command of this flight and no other.
    pub(crate) fn send<Work: Future>(&self, sending: Work) -> impl Future<Output = Work::Output> {
        CURRENT.scope(self.1, sending)
    }
}

impl Drop for Flight<'_> {
    fn drop(&mut self) {
        self.0.lock().flights.remove(&self.1);
    }
}
