//! Connections to nodes, the backoff between attempts, and the checks of pending transfers.
//!
//! Invariant: a channel is never shared between purposes (a connection has one flow-control window and one
//! driver task: a gigabyte of chunks must not delay a call). A channel that breaks is dropped, and the next
//! user of the node requests a new one, so that no request waits on a connection whose peer has stopped.
//!
//! This module does not know the messages on a connection.

use std::collections::VecDeque;
use std::mem::DropGuard;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use parking_lot::Mutex;

use backon::{BackoffBuilder as _, ExponentialBackoff, ExponentialBuilder};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorumfs_flow::{Activity, Watched};
use quorumfs_proto::limits::MESSAGE_BYTES_MAX;
use quorumfs_runtime::tls::demands_tls;
use quorumfs_wire::chunk_stream::{self, Channel};
use quorumfs_wire::file_system_client::FileSystemClient;
use quorumfs_wire::mount_token::MountToken;
use tokio_util::either::Either;
use tonic::transport::Uri;
use tonic::{Request, Status};

use crate::machine::name_machine;
use crate::retired::RetiredSockets;
use crate::trust::Trust;

/// The interval of pings on an idle connection, and the silence after which a connection is closed. TCP does
/// not notice a stopped node or a cut cable.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const SILENCE_MAX: Duration = Duration::from_secs(3);
/// The longest round trip with which pings keep a connection open.
const ROUND_TRIP_MAX: Duration = SILENCE_MAX.saturating_sub(PING_INTERVAL);
/// Maximum number of remembered local addresses. The newest alone is not enough, because an abandoned
/// connection attempt may complete after the attempt that replaced it.
const LOCAL_ADDRESSES_MAX: usize = 8;
/// First and longest delay between attempts, before jitter. Jitter adds up to the same time again, so that no
/// delay exceeds 500 ms and clients that lost the same leader do not retry in step.
const BACKOFF_MS_MIN: u64 = 10;
const BACKOFF_MS_MAX: u64 = 250;

/// A connection to one node.
pub(crate) type NodeClient = FileSystemClient<Channel>;

/// The use of a connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Purpose {
    /// The calls of the session: small messages with low latency.
    Calls,
    /// Other small messages, such as leader discovery.
    Control,
    /// Chunks, with large flow-control windows.
    Bulk,
}

/// Makes connections to the nodes of one cluster.
#[derive(Clone, Debug, Default)]
pub(crate) struct Connector {
    tls: Option<Arc<Trust>>,
    token: Option<MountToken>,
    /// Whether requests name this machine. A node records its own.
    names_machine: bool,
    /// Local addresses of the newest [`LOCAL_ADDRESSES_MAX`] connections for calls.
    local: Arc<Mutex<VecDeque<SocketAddr>>>,
    retired: RetiredSockets,
}

impl Connector {
    pub(crate) fn new(tls: Option<Arc<Trust>>, token: Option<MountToken>, names_machine: bool) -> Connector {
        Connector {
            tls,
            token,
            names_machine,
            ..Connector::default()
        }
    }

    pub(crate) fn trust(&self) -> Option<&Trust> {
        self.tls.as_deref()
    }

    pub(crate) fn has_token(&self) -> bool {
        self.token.is_some()
    }

    /// Adds the machine, and the mount token if there is one. Every request must pass through here.
    pub(crate) fn with_token<T>(&self, mut request: Request<T>) -> Request<T> {
        if self.names_machine {
            name_machine(&mut request);
        }
        match &self.token {
            Some(token) => token.attach(request),
            None => request,
        }
    }

    /// Returns the sockets of abandoned `Purpose::Calls` connections, which are still open.
    pub(crate) fn retired(&self) -> &RetiredSockets {
        &self.retired
    }

    /// Returns when this client's certificate expires, in seconds since 1970, if it uses TLS.
    pub(crate) fn certificate_ends_unix_s(&self) -> Option<i64> {
        self.tls.as_ref().map(|tls| tls.certificates.ends_unix_s())
    }

    /// Returns the first of `addresses` found to require TLS. Never returns if none does, or if this client
    /// uses TLS.
    pub(crate) async fn first_that_demands_tls(&self, addresses: Vec<String>) -> String {
        if self.tls.is_none() {
            let asked = addresses
                .into_iter()
                .map(|address| async { demands_tls(&address).await.then_some(address) });
            let mut demanding = FuturesUnordered::from_iter(asked).filter_map(std::future::ready);
            if let Some(address) = demanding.next().await {
                return address;
            }
        }
        std::future::pending().await
    }

    /// Returns the local addresses of the newest connections for calls.
    pub(crate) fn local_addresses(&self) -> Vec<String> {
        self.local.lock().iter().map(SocketAddr::to_string).collect()
    }

    /// Returns a client of the node at `address` (`host:port`), over a separate connection that is
    /// established with the first request.
    ///
    /// # Errors
    /// `address` is not a valid authority of a URI.
    pub(crate) fn client(&self, address: &str, purpose: Purpose) -> Result<NodeClient, Status> {
        self.watched_client(address, purpose, Activity::default())
    }

    /// Like [`Connector::client`], and records the bytes that the connection receives in `arrivals`.
    ///
    /// # Errors
    /// `address` is not a valid authority of a URI.
    pub(crate) fn watched_client(
        &self,
        address: &str,
        purpose: Purpose,
        arrivals: Activity,
    ) -> Result<NodeClient, Status> {
        let endpoint = chunk_stream::endpoint(address, PING_INTERVAL, purpose == Purpose::Bulk)
            .map_err(|error| Status::invalid_argument(error.to_string()))?;
        let connector = self.clone();
        let connect = move |uri: Uri| {
            let Connector {
                tls, local, retired, ..
            } = connector.clone();
            let arrivals = arrivals.clone();
            async move {
                let host = uri.host().unwrap_or_default();
                let default_port = if tls.is_some() { 443 } else { 80 };
                let port = uri.port_u16().unwrap_or(default_port);
                let stream = quorumfs_flow::connect_within(host, port, ROUND_TRIP_MAX).await?;
                let address = stream.peer_addr()?;
                if purpose == Purpose::Calls {
                    let mut local = local.lock();
                    local.push_front(stream.local_addr()?);
                    local.truncate(LOCAL_ADDRESSES_MAX);
                }
                let retire = move |stream| {
                    if purpose == Purpose::Calls {
                        retired.add(stream);
                    }
                };
                let socket = |stream| Pin::new(DropGuard::new(stream, retire));
                let stream = Watched::wrapping(stream, socket, SILENCE_MAX, arrivals);
                let stream = match purpose {
                    Purpose::Calls => stream.without_shutdown(),
                    // Discovery must hear from the node that a new connection to the same name would reach.
                    Purpose::Control => stream.for_host(host, address.ip()),
                    Purpose::Bulk => stream,
                };
                std::io::Result::Ok(TokioIo::new(match tls {
                    Some(tls) => Either::Left(
                        tls.certificates
                            .connect(host, stream)
                            .await
                            .map_err(|error| tls.explain(error))?,
                    ),
                    None => Either::Right(stream),
                }))
            }
        };
        let channel = endpoint.connect_with_connector_lazy(tower::service_fn(connect));
        Ok(FileSystemClient::new(Channel(channel))
            .max_decoding_message_size(MESSAGE_BYTES_MAX)
            .max_encoding_message_size(MESSAGE_BYTES_MAX))
    }
}

/// The delays between attempts: 10 ms, doubling, with jitter, at most 500 ms, without end (P6).
pub(crate) struct Backoff(ExponentialBackoff);

impl Backoff {
    pub(crate) fn new() -> Backoff {
        Backoff(
            ExponentialBuilder::new()
                .with_min_delay(Duration::from_millis(BACKOFF_MS_MIN))
                .with_max_delay(Duration::from_millis(BACKOFF_MS_MAX))
                .with_factor(2.0)
                .with_jitter()
                .without_max_times()
                .build(),
        )
    }

    pub(crate) fn next_delay(&mut self) -> Duration {
        self.0.next().unwrap_or(Duration::from_millis(BACKOFF_MS_MAX))
    }

    pub(crate) async fn pause(&mut self) {
        tokio::time::sleep(self.next_delay()).await;
    }
}

/// Returns when `holds`, which is checked after each `interval`. This is for verdicts on a transfer, which
/// change with the mere passing of time, and so have no event.
pub(crate) async fn check_every(interval: Duration, holds: impl Fn() -> bool) {
    loop {
        tokio::time::sleep(interval).await;
        if holds() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_grows_to_its_limit() {
        let mut backoff = Backoff::new();
        let delays: Vec<u128> = (0..200).map(|_| backoff.next_delay().as_millis()).collect();
        assert!((10..=20).contains(&delays[0]), "{delays:?}");
        assert!((20..=40).contains(&delays[1]), "{delays:?}");
        assert!(delays.iter().all(|ms| *ms <= 500), "{delays:?}");
        assert!(delays[10..].iter().all(|ms| *ms >= 250), "{delays:?}");
    }

    #[test]
    fn an_address_that_cannot_be_one_is_refused() {
        let connector = Connector::new(None, None, false);
        assert!(connector.client("no address", Purpose::Calls).is_err());
    }
}
