//! The backup machine's side of a job, which it pulls on a schedule and of which the cluster keeps track.
//!
//! The machine stores the job's [`invitation`] ([`local`]), puts a [`marker`] into the destination and
//! enables the [`timer`], which follows the [`schedule`]. Each run first finds a node ([`contact`]).
//!
//! Invariant: the cluster chooses neither a local path nor a command.

pub mod connection;
pub mod corruption;
pub mod invitation;
pub mod local;
pub mod marker;
pub mod probe;
pub mod schedule;
pub mod timer;
