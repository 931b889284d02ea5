//! The deterministic rules for tokens and the confinement of mounts.

mod api_tokens;
pub(crate) mod confinement;
mod mount_tokens;
