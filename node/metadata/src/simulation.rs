//! Switches that the simulator sets for all nodes in its process, before it starts them.
//!
//! No flag, variable or request reaches them, and they have no effect without debug assertions. They are not
//! a Cargo feature, because a workspace build would enable it for the real programs too.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

static HAS_SMALL_STEPS: AtomicBool = AtomicBool::new(false);
static CHECKS_INVARIANTS: AtomicBool = AtomicBool::new(false);

/// Shrinks the steps of truncating, copying, pruning and surveying, so that small files need several and
/// faults strike between them. This changes what `apply` computes.
pub fn use_small_steps() {
    HAS_SMALL_STEPS.store(true, Relaxed);
}

/// Makes every audit call [`View::check_invariants`](crate::View::check_invariants).
pub fn check_invariants_in_audits() {
    CHECKS_INVARIANTS.store(true, Relaxed);
}

/// Whether [`check_invariants_in_audits`] is in effect.
pub fn audits_check_invariants() -> bool {
    cfg!(debug_assertions) && CHECKS_INVARIANTS.load(Relaxed)
}

/// Returns `usual`, or `small` after [`use_small_steps`].
pub(crate) fn step_limit<T>(usual: T, small: T) -> T {
    if cfg!(debug_assertions) && HAS_SMALL_STEPS.load(Relaxed) {
        small
    } else {
        usual
    }
}
