//! Recognizes the Podman commands whose requests do not show their purpose.
//!
//! For example, Podman sends the same request for `volume ls` as for a container that needs the volume. It
//! has no daemon, so the command line of the connected process tells them apart.
//!
//! Invariant: in doubt, a caller wants the volume, because that only keeps other machines from deleting it.

use axum::extract::connect_info::Connected;
use axum::serve::IncomingStream;
use quorumfs_runtime::processes;
use tokio::net::UnixListener;

/// The process that has sent a request.
#[derive(Clone, Copy)]
pub struct Caller {
    /// It asks for every volume without wanting any.
    pub is_listing: bool,
    /// It creates a volume with options, which it sends only if it finds no such volume.
    pub has_options: bool,
    /// It starts all containers, as at boot.
    pub starts_all: bool,
}

impl Connected<IncomingStream<'_, UnixListener>> for Caller {
    fn connect_info(stream: IncomingStream<'_, UnixListener>) -> Caller {
        let process = stream.io().peer_cred().ok().and_then(|peer| peer.pid());
        let command = process.map(processes::arguments).unwrap_or_default();
        let words = Vec::from_iter(command.iter().map(String::as_str));
        let is_listing = |pair: &[&str]| {
            matches!(
                pair,
                ["volume", "ls" | "list" | "reload" | "prune"] | ["system", "df" | "prune"]
            )
        };
        let has = |wanted: [&str; 2]| words.windows(2).any(|pair| pair == wanted);
        let is_option = |word: &&str| word.starts_with("-o") || word.starts_with("--opt");
        Caller {
            is_listing: words.windows(2).any(is_listing),
            has_options: has(["volume", "create"]) && words.iter().any(is_option),
            starts_all: has(["start", "--all"]),
        }
    }
}
