//! Reads pages of the journal.
//!
//! [`search`] fills one page. [`target`] decides which events concern a path, [`sources`] which topics of the
//! index can have them, [`walk`] visits the entries of those topics in order, and [`page`] builds the reply.
//! [`hard_links`] finds the other names of a file.

mod hard_links;
mod page;
mod search;
mod sources;
mod target;
mod walk;
