//! Tells another process whether a crash of this one would lose something that applications rely on.
//!
//! Invariant: a component sets its [`RiskFlag`] before the call that creates the risk returns. If a risk
//! moves from one component to another, as when dirty data becomes a recorded loss, the second flag is set
//! before the first is cleared.

use std::sync::atomic::{AtomicU32, Ordering::SeqCst};

/// State that ends with the mount process, possibly without any error for the application that relies on it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Risk {
    /// Written data is not committed.
    DirtyData,
    /// The write-back queue is not empty.
    DeferredChanges,
    /// No `fsync` has reported a lost write.
    UnreportedLoss,
    /// No `fsync` has reported a rejected change.
    UnreportedRejection,
    /// A file is open for reading and writing. FUSE does not tell whether it is mapped, so the kernel may
    /// have dirty pages.
    MappableFiles,
    /// An application holds a lock, and would go on to open other files as if it still did.
    Locks,
}

const DESCRIPTIONS: [(Risk, &str); 6] = [
    (Risk::DirtyData, "uncommitted writes"),
    (Risk::DeferredChanges, "deferred changes"),
    (Risk::UnreportedLoss, "unreported write errors"),
    (Risk::UnreportedRejection, "unreported rejections"),
    (
        Risk::MappableFiles,
        "open files that may have been changed through mmap",
    ),
    (Risk::Locks, "file locks"),
];

/// The present risks of one filesystem. It contains no pointer, so it can live in shared memory.
#[derive(Debug, Default)]
pub struct AtRisk(AtomicU32);

impl AtRisk {
    /// Describes each present risk.
    pub fn describe(&self) -> Vec<&'static str> {
        let bits = self.0.load(SeqCst);
        let present = DESCRIPTIONS
            .iter()
            .filter(|(risk, _)| bits & (1 << *risk as u32) != 0);
        present.map(|(_, text)| *text).collect()
    }
}

/// One flag of [`AtRisk`]. The default publishes nothing.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct RiskFlag(Option<(&'static AtRisk, Risk)>);

impl RiskFlag {
    pub(crate) fn new(at_risk: Option<&'static AtRisk>, risk: Risk) -> RiskFlag {
        RiskFlag(at_risk.map(|at_risk| (at_risk, risk)))
    }

    /// The caller holds the lock of the state that `is_present` describes.
    pub(crate) fn set(self, is_present: bool) {
        let Some((AtRisk(bits), risk)) = self.0 else {
            return;
        };
        let bit = 1 << risk as u32;
        if (bits.load(SeqCst) & bit != 0) != is_present {
            bits.fetch_xor(bit, SeqCst);
        }
    }
}
