//! Flow control that keeps transfers working at any network speed.
//!
//! - [`Activity`] records when bytes last moved, so that timeouts can measure silence instead of duration.
//! - [`connect()`] opens a TCP connection quickly even if packets are lost.
//! - [`Resolver`] translates host names, also while the name server is slow or down.
//! - [`Watched`] is a TCP connection for HTTP/2 that ends after a time of silence, and keeps the queues of
//!   the network short.
//! - [`Window`] limits the bytes in flight by the measured throughput.
//! - [`LinkMeter`] measures the speed and the queue of the link to one peer.
//!
//! This crate does not know messages, chunks or nodes.

mod activity;
mod address_file;
mod connect;
mod joining;
mod listening;
mod meter;
mod pacing;
mod path;
mod receive_window;
mod resolver;
mod send_window;
mod socket;
mod trimming;
mod watched;
mod window;

pub use activity::Activity;
pub use address_file::AddressFile;
pub use connect::{connect, connect_within};
pub use joining::{COPIED_BYTES_MAX, join_short};
pub use meter::{LinkMeter, Transfer};
pub use resolver::{RESOLVER, Resolver};
pub use socket::{set_option, tcp_info};
pub use watched::Watched;
pub use window::{Window, WindowPermit};

/// The size from which the duration of a transfer depends on the bandwidth rather than on round trips and
/// flushes.
pub const BULK_BYTES_MIN: usize = 256 << 10;
