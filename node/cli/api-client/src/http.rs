//! The HTTP client: sends each request to the first reachable node, and turns error responses into messages.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, bail};
use itertools::Itertools as _;

use quorumfs_api::endpoints::{CheckAlive, CheckReady, Encoded, GetStatus, ListFiles, Request, Upload};
use quorumfs_api::errors::{ErrorBody, ErrorCode};
use quorumfs_flow::RESOLVER;
use quorumfs_local::joined_mounts;
use quorumfs_local::output::{printable, say_aside};
use quorumfs_local::settings::{DEFAULT_FILE, Settings};
use reqwest::blocking::{Body, Client, RequestBuilder, Response};
use reqwest::dns::{Addrs, Name, Resolve, Resolving};
use reqwest::header::{CONTENT_TYPE, HeaderMap};
use reqwest::{Certificate, Method, StatusCode};
use serde::de::DeserializeOwned;

use crate::connection::{Connection, Identity};
use crate::reply::Reply;
use crate::request::{target_of, webdav_target};

/// By default, only connecting has a timeout. A request, such as a file transfer or a node removal, can take
/// arbitrarily long.
pub(crate) const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);

const DEFAULT_ADDRESS: &str = "localhost:8081";

/// The node's hints for these errors describe HTTP requests, so the command has its own advice.
const OWN_HINTS: [(ErrorCode, &str); 4] = [
    (
        ErrorCode::TokenRequired,
        "use --token-file FILE or set QUORUMFS_TOKEN; on a node, root can use admin-token in the data directory",
    ),
    (
        ErrorCode::TokenRefused,
        "run `quorumfs token create` as root on a node to get a token that all nodes accept",
    ),
    (
        ErrorCode::HttpsRequired,
        "pass the cluster's CA certificate with --tls-ca FILE",
    ),
    (
        ErrorCode::NoSuchEndpoint,
        "the node is probably older than this command; `quorumfs status` shows the versions to upgrade",
    ),
];

/// The body of an error response.
#[derive(Debug)]
struct ErrorResponse(ErrorBody);

impl std::fmt::Display for ErrorResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let own = OWN_HINTS.iter().find(|(code, _)| self.0.has_code(*code));
        let hint = own.map(|(_, hint)| *hint).or(self.0.hint.as_deref());
        f.write_str(&printable(&self.0.message))?;
        hint.map_or(Ok(()), |hint| write!(f, " ({})", printable(hint)))
    }
}

impl std::error::Error for ErrorResponse {}

/// Whether `error` is a node's error response.
pub fn is_error_response(error: &anyhow::Error) -> bool {
    error.is::<ErrorResponse>()
}

/// Whether `error` is an error response with this code.
pub fn has_error_code(error: &anyhow::Error, code: ErrorCode) -> bool {
    error
        .downcast_ref()
        .is_some_and(|ErrorResponse(body)| body.has_code(code))
}

/// Whether `error` is an error response with one of these codes.
pub fn has_any_error_code(error: &anyhow::Error, codes: &[ErrorCode]) -> bool {
    codes.iter().any(|code| has_error_code(error, *code))
}

/// Turns the error with `code` into `None`.
pub fn unless<T>(code: ErrorCode, result: anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    match result {
        Err(error) if has_error_code(&error, code) => Ok(None),
        result => result.map(Some),
    }
}

/// A request was sent but got no response, so it may or may not have taken effect.
#[derive(Debug, derive_more::Display)]
pub struct NoResponse(String);

/// A request could not be sent to any node.
#[derive(Debug, derive_more::Display)]
#[display(
    "no node can be reached: {problems}\n(specify the nodes' HTTP addresses with --node HOST:PORT or QUORUMFS_NODE)"
)]
pub(crate) struct Unreachable {
    pub(crate) problems: String,
    /// Whether a node has shown a certificate from an unknown CA.
    pub(crate) has_unknown_authority: bool,
}

/// A client for a list of nodes, which are tried in order.
#[derive(Clone)]
pub struct Node {
    client: Client,
    addresses: Vec<String>,
    pub(crate) token: Option<String>,
    is_encrypted: bool,
    /// Maximum duration of each request.
    timeout: Option<Duration>,
    /// The file with the CA certificate, if the client has one.
    pub ca_file: Option<PathBuf>,
    /// The local node's certificate, which replaces its admin token at other nodes.
    for_peers: Option<Box<Identity>>,
}

impl Node {
    /// Creates a client for the nodes given by `--node`, or for the local node. Fails if a credential file is
    /// unusable or, without `--node`, if a non-default config file is missing. An unreadable or invalid
    /// config file causes at most a warning.
    pub fn of(connection: &Connection) -> anyhow::Result<Node> {
        if connection.has_only_mounts() {
            bail!(joined_mounts::NEEDS_NODE);
        }
        Node::even_on_client(connection)
    }

    /// Like [`Node::of`], but also succeeds on a machine that has only mounts, where requests will fail.
    pub fn even_on_client(connection: &Connection) -> anyhow::Result<Node> {
        let mut addresses = connection.node.clone();
        let mut identity = connection.identity.clone();
        // In a URL without a host, the first word of the route would become the host.
        addresses.retain(|address| !address.is_empty());
        if addresses.is_empty() && !connection.node.is_empty() {
            bail!("--node or QUORUMFS_NODE is empty: check for an unset variable");
        }
        let file = &connection.config;
        let own = match Settings::read(file) {
            Ok(Some(own)) => own,
            _ if !addresses.is_empty() => Settings::default(),
            Ok(None) if file == DEFAULT_FILE => Settings::default(),
            Ok(None) => bail!("--config: {} does not exist", file.display()),
            Err(error) => {
                say_aside!("{error:#}; trying {DEFAULT_ADDRESS} (run as root, or pass --node and a token)");
                Settings::default()
            }
        };
        let is_own = own.http.is_some() && (addresses.is_empty() || addresses == own.http.as_slice());
        if addresses.is_empty() {
            // Also try the listen address: behind NAT, a node's advertised address may be unreachable from
            // its own machine.
            addresses.extend(own.http.iter().chain(&own.listen_http).cloned());
        }
        if addresses.is_empty() {
            addresses.push(DEFAULT_ADDRESS.to_string());
        }
        let peers = own.peers();
        let host = |address: &str| address.rsplit_once(':').map(|(host, _)| host.to_string());
        let is_member = |address: &String| own.nodes().any(|member| host(member) == host(address));
        let is_in_cluster = is_own || addresses.iter().all(is_member);
        if is_in_cluster {
            identity.tls_ca = identity.tls_ca.or(own.tls_ca);
        }
        if connection.needs_tls && identity.tls_ca.is_none() {
            bail!("an https URL needs the CA of that address's certificate; pass it with --tls-ca FILE");
        }
        // Only an administrator of this node who names no credential acts as the node.
        let is_readable = |file: &PathBuf| std::fs::File::open(file).is_ok();
        let is_named =
            identity.tls_cert.is_some() || identity.token.is_some() || identity.token_file.is_some();
        let may_use = |key: &PathBuf| is_in_cluster && !is_named && is_readable(key);
        let mut for_peers = own.tls_key.filter(may_use).map(|key| Identity {
            tls_ca: identity.tls_ca.clone(),
            tls_cert: own.tls_cert,
            tls_key: Some(key),
            ..Identity::default()
        });
        // Never send the local node's admin token to another node.
        if is_own {
            let token = own.data.map(|data| data.join("admin-token"));
            let token = token.filter(|file| identity.tls_cert.is_none() && is_readable(file));
            identity.token_file = identity.token_file.or(token);
        } else if let Some(as_node) = for_peers.take().filter(|_| connection.only_reads) {
            identity = as_node;
        }
        // Bypass proxies for a local node: a proxy would see the token, and cannot reach this machine's
        // loopback addresses.

        let node = Node {
            for_peers: for_peers.map(Box::new),
            ..Node::new(&addresses, &identity, is_own)?
        };
        let may_ask_peers = connection.only_reads && connection.node.is_empty() && node.for_peers.is_some();
        let other = may_ask_peers.then(|| node.stand_in(&peers));
        Ok(other.flatten().unwrap_or(node))
    }

    /// Returns a client for another member, if the local node does not respond. The settings have only the
    /// gRPC addresses of the `peers`, so this tries the local node's HTTP port and the default one.
    fn stand_in(&self, peers: &[String]) -> Option<Node> {
        if peers.is_empty() || self.with_timeout(Some(CONNECT_TIMEOUT)).reply(CheckAlive).is_ok() {
            return None;
        }
        let ports = [&self.addresses[0], DEFAULT_ADDRESS].map(|address| Some(address.rsplit_once(':')?.1));
        let hosts = peers.iter().filter_map(|peer| Some(peer.rsplit_once(':')?.0));
        let guesses = ports.into_iter().flatten().unique().cartesian_product(hosts);
        let others = guesses.flat_map(|(port, host)| self.member(&format!("{host}:{port}")));
        let members = others.filter_map(|other| {
            let status = other.with_timeout(Some(CONNECT_TIMEOUT)).call(GetStatus).ok()?;
            // The settings may list a removed node, whose advice would be taken to concern this machine.
            let is_removed = status.health.is_some_and(|health| health.removed);
            (!is_removed).then_some((other, status.writable))
        });
        let (other, _) = members.find_or_first(|(_, is_writable)| *is_writable)?;
        let address = &other.addresses[0];
        say_aside!("this machine's node does not respond (see `quorumfs doctor`); asking {address} instead");
        Some(other)
    }

    /// Creates a client for these HTTP addresses. With `is_local` or a loopback address, it bypasses proxies.
    pub fn new(addresses: &[String], identity: &Identity, is_local: bool) -> anyhow::Result<Node> {
        quorumfs_runtime::tls::install_crypto_provider();
        // Only the cluster's CA is trusted, never the system's.
        let mut client = Client::builder()
            .tls_certs_only([])
            .dns_resolver(std::sync::Arc::new(Names))
            .connect_timeout(CONNECT_TIMEOUT)
            .timeout(None);
        if is_local || addresses.iter().any(|address| is_loopback(address)) {
            client = client.no_proxy();
        }
        if let Some(pem) = &identity.authority {
            client = client.tls_certs_only([Certificate::from_pem(pem.as_bytes())?]);
        } else if let Some(file) = &identity.tls_ca {
            let ca = Certificate::from_pem(&read(file)?)
                .with_context(|| format!("{} is not a certificate", file.display()))?;
            client = client.tls_certs_only([ca]);
        }
        match (&identity.tls_cert, &identity.tls_key) {
            (Some(certificate), Some(key)) => {
                let credentials = [read(certificate)?, read(key)?].concat();
                let credentials = reqwest::Identity::from_pem(&credentials).with_context(|| {
                    format!(
                        "{} and {} are not a valid certificate and private key",
                        certificate.display(),
                        key.display()
                    )
                })?;
                client = client.identity(credentials);
            }
            (None, None) => {}
            _ => bail!("--tls-cert and --tls-key must be used together"),
        }
        let token = match (&identity.token, &identity.token_file) {
            (Some(token), _) => Some(token.clone()),
            (None, Some(file)) => Some(String::from_utf8_lossy(&read(file)?).into_owned()),
            (None, None) => None,
        };

        Ok(Node {
            client: client.build().context("cannot create the HTTP client")?,
            addresses: addresses.to_vec(),
            ca_file: identity.tls_ca.clone(),
            is_encrypted: identity.authority.is_some() || identity.tls_ca.is_some(),
            for_peers: None,
            timeout: None,
            token: token.map(|token| token.trim().to_string()),
        })
    }

    /// Returns a client for the node at this address alone.
    pub fn at(&self, address: &str) -> Node {
        Node {
            addresses: vec![address.to_string()],
            ..self.clone()
        }
    }

    /// Returns a client for the member of the cluster at this address, with a credential that is valid there
    /// if it has one.
    pub fn member(&self, address: &str) -> anyhow::Result<Node> {
        match &self.for_peers {
            Some(identity) if !self.addresses.iter().any(|own| own == address) => {
                Ok(Node::new(&[address.to_string()], identity, true)?.with_timeout(self.timeout))
            }
            _ => Ok(self.at(address)),
        }
    }

    /// Returns a client for the nodes at these addresses.
    pub fn among(self, addresses: Vec<String>) -> Node {
        Node { addresses, ..self }
    }

    /// Returns a client that gives up a request after `timeout`.
    pub fn with_timeout(&self, timeout: Option<Duration>) -> Node {
        Node {
            timeout,
            ..self.clone()
        }
    }

    /// Whether this client uses the token with this ID.
    pub fn has_token(&self, id: &str) -> bool {
        self.token.as_deref().and_then(token_id) == Some(id)
    }

    /// The HTTP addresses, in the order in which they are tried.
    pub fn addresses(&self) -> &[String] {
        &self.addresses
    }

    /// Succeeds if the node is in touch with a quorum. Unlike `/readyz`, this accepts a full cluster, in
    /// which users must be able to delete files and add nodes.
    pub fn confirm_quorum(&self) -> anyhow::Result<()> {
        // A listing needs the quorum too.
        let is_only_full = || {
            self.call(GetStatus)
                .is_ok_and(|status| status.space_advice.is_some())
                && self
                    .send(ListFiles {
                        dir: Some(b""),
                        limit: Some(1),
                        ..ListFiles::default()
                    })
                    .is_ok()
        };
        match self.send(CheckReady) {
            Err(error) if has_error_code(&error, ErrorCode::NotReady) && is_only_full() => Ok(()),
            response => response.map(drop),
        }
    }

    fn request(&self, method: &Method, address: &str, path: &str) -> RequestBuilder {
        Names::prepare(address);
        let scheme = if self.is_encrypted { "https" } else { "http" };
        let mut request = self
            .client
            .request(method.clone(), format!("{scheme}://{address}{path}"));
        if let Some(timeout) = self.timeout {
            request = request.timeout(timeout);
        }
        if let Some(this) = quorumfs_runtime::this_machine::identify() {
            request = request.header(quorumfs_proto::machine::HEADER, &this.header);
        }
        match &self.token {
            Some(token) => request.bearer_auth(token),
            None => request,
        }
    }

    /// Sends a request to the first node that can be reached, and decodes the response.
    pub fn call<R: Request<Response: DeserializeOwned>>(&self, request: R) -> anyhow::Result<R::Response> {
        self.reply(request)?.decode()
    }

    /// Like [`Node::call`], but the error with the code `missing` counts as success.
    pub fn call_unless(
        &self,
        missing: ErrorCode,
        request: impl Request<Response = ()>,
    ) -> anyhow::Result<()> {
        unless(missing, self.call(request)).map(drop)
    }

    /// Like [`Node::call`], but keeps the response as it was sent, which is what `--json` prints.
    pub fn reply<R: Request>(&self, request: R) -> anyhow::Result<Reply<R::Response>> {
        Reply::read(self.send(request)?)
    }

    /// Like [`Node::reply`], but lets `complete` add headers.
    pub fn reply_with<R: Request>(
        &self,
        request: R,
        complete: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> anyhow::Result<Reply<R::Response>> {
        Reply::read(self.send_with(request, complete)?)
    }

    /// Like [`Node::call`], but leaves the body of the response unread.
    pub fn send(&self, request: impl Request) -> anyhow::Result<Response> {
        self.send_encoded(&request.encode()?, &std::convert::identity)
    }

    /// Like [`Node::send`], but lets `complete` add headers, or a body that is not declared as JSON.
    pub fn send_with(
        &self,
        request: impl Request,
        complete: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> anyhow::Result<Response> {
        self.send_encoded(&request.encode()?, &complete)
    }

    /// Like [`Node::send_with`], for a request of any type.
    pub fn send_encoded(&self, request: &Encoded, complete: Completion<'_>) -> anyhow::Result<Response> {
        self.send_to(&method_of(request)?, &target_of(request)?, &|builder| {
            complete(match &request.json {
                Some(json) => builder
                    .header(CONTENT_TYPE, "application/json")
                    .body(json.clone()),
                None => builder,
            })
        })
    }

    /// Sends a WebDAV request for the file or directory at `path`.
    pub fn webdav(
        &self,
        method: &str,
        path: &[u8],
        complete: impl Fn(RequestBuilder) -> RequestBuilder,
    ) -> anyhow::Result<Response> {
        self.send_to(&method.parse()?, &webdav_target(path)?, &complete)
    }

    fn send_to(&self, method: &Method, path: &str, complete: Completion<'_>) -> anyhow::Result<Response> {
        let mut problems = Vec::new();
        let mut has_unknown_authority = false;
        for address in &self.addresses {
            match complete(self.request(method, address, path)).send() {
                Ok(response) => return accepted(response),
                // Fail over only after a connection error, because a request that reached a node may have
                // taken effect.
                Err(error) if error.is_connect() => {
                    has_unknown_authority |= is_unknown_authority(&error);
                    problems.push(format!("{address}: {}", innermost(error)));
                }
                Err(error) => bail!(NoResponse(format!(
                    "no response from {address} (check that this is the HTTP port of a node): {}",
                    innermost(error)
                ))),
            }
        }
        bail!(Unreachable {
            problems: problems.join("; "),
            has_unknown_authority
        })
    }

    /// Uploads `body`. It cannot be replayed, so a reachable node is chosen first.
    pub fn upload(&self, request: Upload<'_>, headers: HeaderMap, body: Body) -> anyhow::Result<Response> {
        let request = request.encode()?;
        let path = &target_of(&request)?;
        let address = self.reachable()?;
        let request = self
            .request(&method_of(&request)?, address, path)
            .headers(headers)
            .body(body);
        let error = match request.send() {
            Ok(response) => return accepted(response),
            Err(error) => innermost(error),
        };
        // If the node rejects the path before reading the body, its response may be lost. A GET of the same
        // path fails for the same reason, so use one to obtain the error.
        if let Ok(refused) = self.request(&Method::GET, address, path).send()
            && refused.status() == StatusCode::CONFLICT
        {
            return accepted(refused);
        }
        // A 507 can be lost in the same way.
        let status = self.call(GetStatus).unwrap_or_default();
        let advice = status
            .space_advice
            .map(|advice| format!("\nThe disks are full or nearly full: {advice}"));
        bail!("cannot send to {address}: {error}{}", advice.unwrap_or_default())
    }

    fn reachable(&self) -> anyhow::Result<&str> {
        let probe = target_of(&CheckAlive.encode()?)?;
        let answers = |address: &&String| self.request(&Method::GET, address, &probe).send().is_ok();
        match self.addresses.iter().find(answers) {
            Some(address) => Ok(address),
            // Try again through `send`, whose error explains why each node is unreachable.
            None => self.send(CheckAlive).map(|_| self.addresses[0].as_str()),
        }
    }
}

/// Adds headers or a body to each attempt of a request.
type Completion<'a> = &'a dyn Fn(RequestBuilder) -> RequestBuilder;

fn method_of(request: &Encoded) -> anyhow::Result<Method> {
    Ok(request.route.methods[0].name().parse()?)
}

/// Converts an unsuccessful response into an error.
fn accepted(response: Response) -> anyhow::Result<Response> {
    let status = response.status();
    if status.is_success() {
        return Ok(response);
    }
    match response.json() {
        Ok(body) => Err(ErrorResponse(body).into()),
        Err(_) => bail!("the node responded with {status}"),
    }
}

fn read(file: &Path) -> anyhow::Result<Vec<u8>> {
    std::fs::read(file).with_context(|| format!("cannot read {}", file.display()))
}

fn is_unknown_authority(error: &reqwest::Error) -> bool {
    // The library wraps the error of the handshake in another, whose `source` skips it.
    anyhow::Chain::new(error)
        .filter_map(|cause| cause.downcast_ref::<std::io::Error>()?.get_ref()?.downcast_ref())
        .any(quorumfs_runtime::tls::unverified::is_unknown_authority)
}

/// Describes the root cause of `error`, without the errno number.
fn innermost(error: reqwest::Error) -> String {
    let text = anyhow::Error::new(error).root_cause().to_string();
    text.split(" (os error ").next().unwrap_or_default().to_string()
}

/// Whether `address` (`host:port`) means this machine.
pub fn is_loopback(address: &str) -> bool {
    // Use the URL parser, because it accepts alternative spellings such as `127.1`.
    let url = reqwest::Url::parse(&format!("http://{address}")).ok();
    let host = url.as_ref().and_then(reqwest::Url::host_str).unwrap_or_default();
    let ip = host.trim_matches(['[', ']']).parse::<std::net::IpAddr>();
    host.trim_end_matches('.') == "localhost"
        || ip.is_ok_and(|ip| ip.to_canonical().is_loopback() || ip.is_unspecified())
}

/// Lets the HTTP library use the resolver of this process. A name is looked up before its request starts,
/// because the library counts lookups towards its connection timeout.
struct Names;

impl Names {
    /// Waits for the first lookup of `address` (`host:port`). The request that follows reports a failure.
    fn prepare(address: &str) {
        let host = quorumfs_proto::address::split(address).0;
        let _ = futures::executor::block_on(RESOLVER.resolve(&host.to_lowercase()));
    }
}

impl Resolve for Names {
    fn resolve(&self, name: Name) -> Resolving {
        Box::pin(async move {
            let found = RESOLVER.resolve(name.as_str()).await?;
            Ok(Box::new(found.into_iter().map(|ip| SocketAddr::new(ip, 0))) as Addrs)
        })
    }
}

/// Returns the ID in the text of a token.
pub fn token_id(token: &str) -> Option<&str> {
    quorumfs_api::access::token_parts(token).map(|(id, _)| id)
}
