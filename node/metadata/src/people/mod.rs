//! The users and groups, their folders, and the tokens that belong to each user.
//!
//! From [`level::FOLDERS`](crate::level::FOLDERS) on, each user and group has a row, and an entry carries
//! only those that change. Below it they are one row, which `old_row` converts. Either entry applies only if
//! no other has come since it was decided.
//!
//! Invariants:
//! - Each user has an *account*: a row of the token table whose secret nobody has. Logins act as that token,
//!   so links and provenance need no rules of their own.
//! - The command that takes a token from its user also revokes it, with its links and mounts.

mod apply;
mod draft;
mod folders;
mod old_row;
mod queries;
pub(crate) mod records;
mod revival;
mod roster;
pub(crate) mod tables;

pub use draft::Draft;
pub use folders::{Located, Overlap, PersonalAccess};
pub use old_row::OldPeople;
pub use records::{
    FolderNames, FolderRecord, Group, Holder, Holding, Home, Meaning, Membership, Password, USER_TOKENS_MAX,
    User,
};
pub use roster::{People, PeopleEdit};
