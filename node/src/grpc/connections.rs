//! Accepts gRPC connections and tracks each one's peer address, whether the peer has closed it, and the role
//! in its TLS certificate.
//!
//! A certificate's role is a URI among its subject alternative names. Only node certificates may use the peer
//! service, because anyone who can send Raft messages can overwrite the log. A client without a certificate
//! has no role, and loses its connection unless it soon presents a valid mount token.

mod slots;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use anyhow::ensure;
use futures::{Stream, StreamExt as _};
use quorumfs_flow::{Activity, Watched};
use rustls::pki_types::pem::PemObject as _;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::OwnedSemaphorePermit;
use tokio_rustls::server::TlsStream;
use tonic::transport::CertificateDer;
use tonic::transport::server::{Connected, TlsConnectInfo};
use tonic::{Extensions, Request, Status};
use tracing::warn;

use self::slots::{NEWCOMERS_MAX, Slot, Slots, User};
use quorumfs_node_cluster::logging::RecentMessages;
use quorumfs_node_leader::client_connection::ClientConnection;
use quorumfs_node_shared::roles::{NODE_URI, Role, role_of};
use quorumfs_proto::machine::{self, Machine};
use quorumfs_runtime::processes::socket_owner;
use quorumfs_runtime::tls::{Certificates, ClientCertificate, IdentityFiles, Port, REVOKED};
use quorumfs_wire::calls::{ProgressReport, Reports, wants_notices};

/// Maximum time for a TLS handshake, in which either side may be short of CPU time. Stalled ones make way for
/// new ones sooner.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(15);
/// A connection is closed, and its resources are freed, after this much silence. The server pings idle
/// clients every five seconds.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Time within which a client without a certificate must present a valid mount token.
const ANONYMOUS_TIME_MAX: Duration = Duration::from_secs(15);
/// Delay after a failed accept, for example without free file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// Checks that this node's certificate has the node role, which its peers require.
///
/// # Errors
/// Fails with instructions if the certificate predates roles or has another role.
pub fn require_role_of_node(tls: &IdentityFiles, data: &Path) -> anyhow::Result<()> {
    let file = tls.certificate.display();
    let certificate = CertificateDer::from_pem_file(&tls.certificate)
        .map_err(|error| anyhow::anyhow!("cannot use the TLS file {file}: {error}"))?;
    ensure!(
        role_of(&certificate) == Role::Node,
        "{file} is not the certificate of a node: it has no URI {NODE_URI}, which the other nodes require. Create a new \
         one with `quorumfs tls node HOST`. To use your own CA, first put its ca.pem and ca-key.pem into the directory \
         quorumfs-tls. Nothing was changed in {}",
        data.display()
    );
    Ok(())
}

/// An incoming connection.
#[derive(Clone, Debug)]
pub struct Connection {
    /// The part that the leader uses to track sessions.
    pub client: ClientConnection,
    arrivals: Activity,
    slot: Arc<Slot>,
    /// The client's certificate, if that was revoked when it connected. The client is then anonymous, so that
    /// it can be told why.
    revoked: Option<Arc<ClientCertificate>>,
    /// Whether it has no TLS, and belongs to a local user who is neither root nor the node's.
    is_stranger: bool,
}

impl Connection {
    /// Records that the client has presented a valid mount token.
    pub fn note_token(&self) {
        self.slot.note_user(User::Client);
    }

    /// Whether the client's certificate was revoked when it connected, and that has not been undone since.
    pub fn is_still_revoked(&self) -> bool {
        self.revoked.as_ref().is_some_and(|shown| shown.is_revoked())
    }
}

/// The connection on which a request came, if it came over TCP.
pub fn connection_of(extensions: &Extensions) -> Option<Connection> {
    let plain = extensions.get::<Connection>();
    let protected = || {
        extensions
            .get::<TlsConnectInfo<Connection>>()
            .map(TlsConnectInfo::get_ref)
    };
    plain.or_else(protected).cloned()
}

/// Returns the progress reports for the stream that `request` opens, if its client wants them. `work` tracks
/// the progress of the work that the stream's calls are waiting for.
pub fn reports_for<T, A: ProgressReport>(request: &Request<T>, work: Activity) -> Option<Reports<A>> {
    if !wants_notices(request) {
        return None;
    }
    let connection = connection_of(request.extensions())?;
    Some(Reports::new(connection.arrivals, work))
}

/// Returns the role of a request's client, or `None` if it has no certificate. Without TLS nobody is
/// authenticated, so every client has the rights of a node.
pub fn role_of_client(extensions: &Extensions) -> Option<Role> {
    if extensions.get::<TlsConnectInfo<Connection>>().is_none() {
        return Some(Role::Node);
    }
    with_certificate(extensions, role_of)
}

/// Returns the certificate of a request's client, unless it is revoked.
pub fn certificate_of_client(extensions: &Extensions) -> Option<CertificateDer<'static>> {
    with_certificate(extensions, Clone::clone)
}

fn with_certificate<T>(extensions: &Extensions, read: fn(&CertificateDer<'static>) -> T) -> Option<T> {
    let tls = extensions.get::<TlsConnectInfo<Connection>>()?;
    if tls.get_ref().revoked.is_some() {
        return None;
    }
    tls.peer_certs()?.first().map(read)
}

/// Returns the machine that the client of `request` reports.
pub fn machine_of<T>(request: &Request<T>) -> Option<Machine> {
    Machine::of_header(request.metadata().get(machine::HEADER)?.as_bytes())
}

/// Whether the client of a request has presented a revoked certificate.
pub fn is_revoked(extensions: &Extensions) -> bool {
    connection_of(extensions).is_some_and(|connection| connection.revoked.is_some())
}

/// Rejects a TLS request unless the client has a node certificate.
pub fn only_from_nodes(request: Request<()>) -> Result<Request<()>, Status> {
    reject_stranger(&request)?;
    if role_of_client(request.extensions()) == Some(Role::Node) {
        note_user(&request, User::Peer);
        Ok(request)
    } else if is_revoked(request.extensions()) {
        Err(Status::permission_denied(REVOKED))
    } else {
        Err(Status::permission_denied(format!(
            "this is not a node certificate: it must have the URI {NODE_URI} among its subject alternative names"
        )))
    }
}

/// Protects the connection of a client with a role from eviction by anonymous ones.
pub fn note_client(request: Request<()>) -> Result<Request<()>, Status> {
    reject_stranger(&request)?;
    if role_of_client(request.extensions()).is_some() {
        note_user(&request, User::Client);
    }
    Ok(request)
}

fn reject_stranger(request: &Request<()>) -> Result<(), Status> {
    match request.extensions().get::<Connection>() {
        Some(connection) if connection.is_stranger => Err(Status::unauthenticated(
            "without TLS, this node serves only root and its own user, because a mount can reach every file; mount as one \
             of them, or start the node with --insecure-plaintext",
        )),
        _ => Ok(()),
    }
}

/// Finds the local user behind each plaintext connection, unless the node `trusts_all`. A connection whose
/// user is not found is closed, and its client connects again.
pub fn identified(
    incoming: impl Stream<Item = Incoming>,
    trusts_all: bool,
) -> impl Stream<Item = io::Result<Incoming>> {
    incoming.filter_map(move |mut incoming| async move {
        if !trusts_all {
            let (peer, own) = incoming.ends?;
            let uid = quorumfs_runtime::blocking(move || socket_owner(peer, own))
                .await
                .ok()??;
            incoming.connection.is_stranger = uid != 0 && uid != nix::unistd::geteuid().as_raw();
        }
        Some(Ok(incoming))
    })
}

fn note_user(request: &Request<()>, user: User) {
    if let Some(connection) = connection_of(request.extensions()) {
        connection.slot.note_user(user);
    }
}

/// The connections that arrive at `listener`, of which at most `connections_max` stay open.
pub fn incoming(listener: TcpListener, connections_max: usize) -> impl Stream<Item = Incoming> {
    futures::stream::unfold(
        (listener, Slots::new(connections_max)),
        |(listener, slots)| async move {
            let socket = slots.socket().await;
            let stream = accept(&listener).await;
            let arrivals = Activity::default();
            let connection = Connection {
                client: ClientConnection::new(stream.peer_addr().ok()),
                revoked: None,
                is_stranger: false,
                arrivals: arrivals.clone(),
                slot: slots.admit(arrivals.clone()),
            };
            let incoming = Incoming {
                ends: stream.peer_addr().ok().zip(stream.local_addr().ok()),
                stream: Watched::new(stream, SILENCE_MAX, arrivals),
                connection,
                token_due: None,
                certificate: None,
                _socket: socket,
            };
            Some((incoming, (listener, slots)))
        },
    )
    .boxed()
}

/// Waits for a connection. No failure is permanent, and tonic would retry without a pause.
async fn accept(listener: &TcpListener) -> TcpStream {
    let mut failures = RecentMessages::default();
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) if error.kind() == io::ErrorKind::ConnectionAborted => {}
            Err(error) => {
                if failures.is_new(&error.to_string()) {
                    warn!(%error, "cannot accept gRPC connections");
                }
                tokio::time::sleep(ACCEPT_PAUSE).await;
            }
        }
    }
}

/// Performs the TLS handshakes of `incoming` concurrently. Failures are logged, at most once a minute per
/// peer and reason, because the peer sees only a closed connection.
pub fn protected(
    incoming: impl Stream<Item = Incoming>,
    certificates: Arc<Certificates>,
) -> impl Stream<Item = io::Result<TlsStream<Incoming>>> {
    let server = certificates.clone();
    let handshake = move |stream: Incoming| {
        let peer = stream.connection.client.peer();
        let accepting = certificates.acceptor(Port::Grpc).accept(stream);
        async move { (peer, tokio::time::timeout(HANDSHAKE_TIMEOUT, accepting).await) }
    };
    let mut refused = RecentMessages::default();
    let handshakes = incoming.map(handshake).buffer_unordered(NEWCOMERS_MAX + 1);
    handshakes.filter_map(move |(peer, result)| {
        std::future::ready(match result {
            Ok(Ok(mut stream)) => {
                let (incoming, tls) = stream.get_mut();
                incoming.certificate = server.of_client(tls);
                incoming.connection.revoked = incoming
                    .certificate
                    .take_if(|shown| shown.is_revoked())
                    .map(Arc::new);
                // The handshake may have buffered a request, which would be served before the first read
                // fails.
                if incoming
                    .certificate
                    .as_ref()
                    .is_some_and(|shown| !shown.is_accepted())
                {
                    return std::future::ready(None);
                }
                if incoming.certificate.is_none() {
                    incoming.token_due = Some(Instant::now() + ANONYMOUS_TIME_MAX);
                }
                Some(Ok(stream))
            }
            // A peer that just closes the connection was only checking whether the port is open.
            Ok(Err(error)) if error.kind() != io::ErrorKind::UnexpectedEof => {
                let from = peer.map_or("an unknown address".into(), |peer| {
                    peer.ip().to_canonical().to_string()
                });
                if refused.is_new(&format!("{from} {error}")) {
                    warn!(%from, reason = error.to_string(), "a TLS handshake failed");
                }
                None
            }
            _ => None,
        })
    })
}

/// A TCP stream that notes when its other end closes it.
#[derive(Debug)]
pub struct Incoming {
    stream: Watched,
    /// The addresses of the client and of this node.
    ends: Option<(SocketAddr, SocketAddr)>,
    connection: Connection,
    /// The deadline for a client without a certificate. It needs no timer, because the replies to pings cause
    /// reads.
    token_due: Option<Instant>,
    /// The connection ends when this is no longer accepted.
    certificate: Option<ClientCertificate>,
    _socket: OwnedSemaphorePermit,
}

impl Drop for Incoming {
    fn drop(&mut self) {
        self.connection.slot.release();
    }
}

impl Incoming {
    fn note(&self, error: &io::Error) {
        use io::ErrorKind::{BrokenPipe, ConnectionAborted, ConnectionReset};
        if matches!(error.kind(), BrokenPipe | ConnectionAborted | ConnectionReset) {
            self.connection.client.note_ended_by_peer();
        }
    }
}

impl Connected for Incoming {
    type ConnectInfo = Connection;

    fn connect_info(&self) -> Connection {
        self.connection.clone()
    }
}

impl AsyncRead for Incoming {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self
            .token_due
            .is_some_and(|due| !self.connection.slot.has_user() && due <= Instant::now())
            || self
                .certificate
                .as_ref()
                .is_some_and(|shown| !shown.is_accepted())
        {
            return Poll::Ready(Err(io::ErrorKind::PermissionDenied.into()));
        }
        self.connection.slot.check(context)?;
        let before = buffer.filled().len();
        let room = buffer.remaining();
        let read = ready!(Pin::new(&mut self.stream).poll_read(context, buffer));
        match &read {
            Ok(()) if room > 0 && buffer.filled().len() == before => {
                self.connection.client.note_ended_by_peer();
            }
            Ok(()) => {}
            Err(error) => self.note(error),
        }
        Poll::Ready(read)
    }
}

impl AsyncWrite for Incoming {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.connection.slot.check(context)?;
        let written = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices));
        Poll::Ready(written.inspect_err(|error| self.note(error)))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tokio::io::AsyncReadExt as _;

    #[tokio::test]
    async fn a_connection_that_its_other_end_closes_is_noted() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let mut arriving = Box::pin(incoming(listener, 4));
        let client = TcpStream::connect(address).await.unwrap();
        let own = client.local_addr().unwrap().to_string();
        let mut accepted = arriving.next().await.unwrap();
        let connection = accepted.connect_info().client;
        assert!(connection.comes_from(&[String::from("127.0.0.1:1"), own]));
        assert!(!connection.comes_from(&[]));
        assert!(!connection.was_ended_by_peer());
        drop(client);
        assert_eq!(accepted.read(&mut [0; 8]).await.unwrap(), 0);
        assert!(connection.was_ended_by_peer());
    }

    #[tokio::test]
    async fn a_connection_without_a_certificate_lasts_only_with_a_token() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        drop(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
        let mut accepted = Box::pin(incoming(listener, 4)).next().await.unwrap();
        accepted.token_due = Some(Instant::now());
        assert!(accepted.read(&mut [0; 8]).await.is_err());
        accepted.connect_info().note_token();
        assert_eq!(accepted.read(&mut [0; 8]).await.unwrap(), 0);
    }

    #[test]
    fn invalid_certificate_counts_as_mount() {
        assert_eq!(
            role_of(&CertificateDer::from(&b"no certificate"[..])),
            Role::Mount
        );
    }
}
