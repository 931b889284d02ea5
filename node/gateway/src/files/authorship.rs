//! What the journal learns about an HTTP request: where it came from, and what its handler has done.
//!
//! Invariant: nothing here grants a right. An [`Origin`] is what the client, or its proxy, says.

use std::fmt::Display;
use std::net::IpAddr;
use std::sync::Arc;

use axum::http::{Extensions, HeaderMap};
use axum::response::{IntoResponse, Response};
use quorumfs_proto::journal::Origin;
use quorumfs_proto::{Machine, Name, machine};

use crate::connections::{Activity, ClientAddress};

/// Returns the machine that the client reports.
pub fn machine_of(headers: &HeaderMap) -> Option<Machine> {
    Machine::of_header(headers.get(machine::HEADER)?.as_bytes())
}

/// Returns the client's address as the nearest proxy reports it.
pub fn forwarded_address(headers: &HeaderMap) -> Option<ClientAddress> {
    let list = headers.get_all("x-forwarded-for").iter().next_back()?;
    let last = list.to_str().ok()?.rsplit(',').next()?;
    last.trim().parse::<IpAddr>().ok().map(ClientAddress::from)
}

/// Returns where the request with these `headers` and `extensions` came from.
pub fn origin_of(headers: &HeaderMap, extensions: &Extensions) -> Origin {
    let machine = machine_of(headers);
    let peer = extensions.get::<Arc<Activity>>();
    let address = forwarded_address(headers).or(peer.map(|connection| connection.address()));
    Origin {
        machine: machine.as_ref().map(|machine| machine.id),
        host: machine.map(|machine| machine.host),
        address: address.map(|address| address.0),
        mount: None,
    }
}

/// What the URL of an administrative request does not tell the journal, as a response extension.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ActNote {
    /// The URL says all.
    AsInUrl,
    /// The request was about this, which must be no secret. A file's path belongs into `path`, where a purge
    /// finds it. Without one, that in the URL counts.
    About {
        /// A name or an ID.
        subject: String,
        /// The file or directory.
        path: Option<Vec<Name>>,
    },
    /// The request was a dry run.
    Unchanged,
}

impl ActNote {
    /// Returns the note of a request whose body names its `subject`.
    pub fn named(subject: impl Display) -> ActNote {
        ActNote::About {
            subject: subject.to_string(),
            path: None,
        }
    }
}

/// A response with its [`ActNote`].
pub struct Noted<T>(pub ActNote, pub T);

impl<T: IntoResponse> IntoResponse for Noted<T> {
    fn into_response(self) -> Response {
        let mut response = self.1.into_response();
        response.extensions_mut().insert(self.0);
        response
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_origin_is_what_the_nearest_proxy_has_seen() {
        let address = |text: &str| text.parse::<IpAddr>().unwrap();
        let mut extensions = Extensions::new();
        extensions.insert(Arc::new(Activity::new(address("10.0.0.1").into())));
        let mut headers = HeaderMap::new();
        let direct = origin_of(&headers, &extensions);
        assert_eq!((direct.address, direct.host), (Some(address("10.0.0.1")), None));

        headers.insert("x-forwarded-for", "192.0.2.1, 192.0.2.2".parse().unwrap());
        let machine = format!("{} desk", "0".repeat(machine::KEY_DIGITS));
        headers.insert(machine::HEADER, machine.parse().unwrap());
        let proxied = origin_of(&headers, &extensions);
        assert_eq!(proxied.address, Some(address("192.0.2.2")));
        assert_eq!(proxied.host.as_deref(), Some("desk"));
    }
}
