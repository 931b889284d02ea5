//! Runs blocking disk I/O without stalling the other tasks of the runtime.

use tokio::runtime::{Handle, RuntimeFlavor};

/// Runs `work` without blocking other tasks, where the runtime has other threads.
pub fn blocking<T>(work: impl FnOnce() -> T) -> T {
    match Handle::try_current().map(|handle| handle.runtime_flavor()) {
        Ok(RuntimeFlavor::MultiThread) => tokio::task::block_in_place(work),
        _ => work(),
    }
}
