//! The kernel's part in a call: the flags of an open, signals, and the page cache. Nothing here depends on
//! FUSE's types.

pub mod interrupt;
pub(crate) mod open_flags;
pub(crate) mod pages;
