//! Reads pages of the journal.
//!
//! [`search`] fills one page. [`target`] decides which events concern a path, [`sources`] which topics of the
//! index can have them, [`walk`] visits the entries of those topics in order, and [`page`] builds the reply.

mod page;
mod search;
mod sources;
mod target;
mod walk;
