//! File locks and WebDAV path locks.

pub(crate) mod files;
pub(crate) mod paths;
