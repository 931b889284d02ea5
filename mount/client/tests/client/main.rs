//! The client with a fake cluster that has configurable faults.

// Test helpers may panic, just as tests do.
#![allow(clippy::unwrap_used)]

mod abandoned;
mod calls;
mod content;
mod ended;
mod fake;
mod lanes;
mod proxy;
mod sessions;
mod waiting;
