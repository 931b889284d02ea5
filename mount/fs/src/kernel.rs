//! The kernel's part in a call: the flags of an open, and signals. Nothing here depends on FUSE's types.

pub mod interrupt;
pub(crate) mod open_flags;
