//! A blocking client for a node's REST API.

use std::io::{Read, Write as _};
use std::net::TcpStream;
use std::path::{Path, PathBuf};
use std::time::Duration;

use reqwest::blocking::{Body, Client, ClientBuilder, RequestBuilder};
use reqwest::{Certificate, Identity, Method};
use serde::de::DeserializeOwned;

/// Longer than a node may take to say that it has no quorum.
const TIMEOUT: Duration = Duration::from_secs(60);
/// For requests that carry gigabytes.
const BULK_TIMEOUT: Duration = Duration::from_secs(900);

/// The HTTP address of one node.
#[derive(Clone, Debug)]
pub struct Http {
    scheme: &'static str,
    address: String,
    client: Client,
    /// The file that contains the token to send.
    token: Option<PathBuf>,
}

/// An HTTP response.
#[derive(Clone, Debug)]
pub struct Reply {
    /// The status code.
    pub status: u16,
    /// Names in lower case.
    pub headers: Vec<(String, String)>,
    /// The body.
    pub body: Vec<u8>,
}

impl Reply {
    /// The value of a header (name in lower case).
    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .iter()
            .find(|(n, _)| n == name)
            .map(|(_, value)| value.as_str())
    }

    /// The body as text.
    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// The body as JSON.
    #[track_caller]
    pub fn json<T: DeserializeOwned>(&self) -> T {
        serde_json::from_slice(&self.body).unwrap_or_else(|e| panic!("{e} in: {}", self.text()))
    }

    /// Panics unless the status is one of these.
    #[track_caller]
    pub fn expect(self, statuses: &[u16]) -> Reply {
        assert!(
            statuses.contains(&self.status),
            "expected {statuses:?}, not {}: {}",
            self.status,
            self.text()
        );
        self
    }
}

impl Http {
    /// The node that serves `address` (`HOST:PORT`).
    pub fn new(address: &str) -> Http {
        Http::with_client("http", address, Client::builder().tls_certs_only([]))
    }

    /// Like [`Http::new`], over HTTPS with `authority` as the CA. `papers` is a file with a client
    /// certificate and its key.
    pub fn over_tls(address: &str, authority: &Path, papers: Option<&Path>) -> Http {
        let read = |file: &Path| std::fs::read(file).expect("read a PEM file");
        let authority = Certificate::from_pem(&read(authority)).expect("a certificate");
        let mut client = Client::builder().tls_certs_only([authority]);
        if let Some(papers) = papers {
            client = client.identity(Identity::from_pem(&read(papers)).expect("a certificate and its key"));
        }
        Http::with_client("https", address, client)
    }

    fn with_client(scheme: &'static str, address: &str, client: ClientBuilder) -> Http {
        quorumfs_runtime::tls::install_crypto_provider();
        Http {
            scheme,
            address: address.to_string(),
            client: client.timeout(TIMEOUT).build().expect("make an HTTP client"),
            token: None,
        }
    }

    /// Sends the token in `file`, once that file exists.
    pub fn with_token_in(mut self, file: PathBuf) -> Http {
        self.token = Some(file);
        self
    }

    /// Sends no token.
    pub fn without_token(mut self) -> Http {
        self.token = None;
        self
    }

    /// Returns a client for another port of the same node. It sends no token.
    pub(crate) fn at(&self, address: &str) -> Http {
        Http {
            address: address.to_string(),
            token: None,
            ..self.clone()
        }
    }

    /// A request to send.
    fn request(&self, method: Method, path: &str) -> RequestBuilder {
        let request = self.client.request(method, self.url(path));
        match self
            .token
            .as_ref()
            .and_then(|file| std::fs::read_to_string(file).ok())
        {
            Some(token) => request.bearer_auth(token.trim()),
            None => request,
        }
    }

    /// `HOST:PORT`.
    pub fn address(&self) -> &str {
        &self.address
    }

    pub(crate) fn url(&self, path: &str) -> String {
        format!("{}://{}{path}", self.scheme, self.address)
    }

    fn send(request: RequestBuilder) -> reqwest::Result<Reply> {
        let response = request.send()?;
        let status = response.status().as_u16();
        let headers = response
            .headers()
            .iter()
            .map(|(name, value)| {
                (
                    name.as_str().to_string(),
                    String::from_utf8_lossy(value.as_bytes()).into_owned(),
                )
            })
            .collect();
        Ok(Reply {
            status,
            headers,
            body: response.bytes()?.to_vec(),
        })
    }

    /// Any request, with a small body.
    #[track_caller]
    pub fn ask(&self, method: &str, path: &str, body: &str) -> Reply {
        self.ask_with(method, path, &[], body)
    }

    /// Any request, with more headers.
    #[track_caller]
    pub fn ask_with(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Reply {
        self.try_ask(method, path, headers, body.as_bytes())
            .unwrap_or_else(|e| panic!("{e}"))
    }

    /// Sends any request to a node that may be down.
    pub fn try_ask(
        &self,
        method: &str,
        path: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Result<Reply, String> {
        let known = Method::from_bytes(method.as_bytes()).expect("a method");
        let mut request = self.request(known, path).body(body.to_vec());
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        Self::send(request).map_err(|e| format!("{method} {path}: {e:?}"))
    }

    /// Sends a GET request to a node that may be down.
    pub fn try_get(&self, path: &str) -> Result<Reply, String> {
        Self::send(self.request(Method::GET, path))
            .map_err(|e| format!("GET {path} at {}: {e}", self.address))
    }

    /// GET.
    #[track_caller]
    pub fn get(&self, path: &str) -> Reply {
        self.try_get(path).unwrap_or_else(|e| panic!("{e}"))
    }

    /// Sends a GET request with an extra header.
    #[track_caller]
    pub fn get_with(&self, path: &str, header: (&str, &str)) -> Reply {
        let request = self.request(Method::GET, path).header(header.0, header.1);
        Self::send(request).unwrap_or_else(|e| panic!("GET {path}: {e}"))
    }

    /// HEAD.
    #[track_caller]
    pub fn head(&self, path: &str) -> Reply {
        Self::send(self.request(Method::HEAD, path)).unwrap_or_else(|e| panic!("HEAD {path}: {e}"))
    }

    /// DELETE.
    #[track_caller]
    pub fn delete(&self, path: &str) -> Reply {
        Self::send(self.request(Method::DELETE, path)).unwrap_or_else(|e| panic!("DELETE {path}: {e}"))
    }

    /// POST.
    #[track_caller]
    pub fn post(&self, path: &str, body: impl Into<Vec<u8>>) -> Reply {
        self.try_post(path, body).unwrap_or_else(|e| panic!("{e}"))
    }

    /// POST with more headers.
    #[track_caller]
    pub fn post_with(&self, path: &str, headers: &[(&str, &str)], body: impl Into<Vec<u8>>) -> Reply {
        let mut request = self.request(Method::POST, path).body(body.into());
        for (name, value) in headers {
            request = request.header(*name, value.as_bytes());
        }
        Self::send(request).unwrap_or_else(|e| panic!("POST {path}: {e}"))
    }

    /// Sends a POST request to a node that may be down.
    pub fn try_post(&self, path: &str, body: impl Into<Vec<u8>>) -> Result<Reply, String> {
        let request = self.request(Method::POST, path).body(body.into());
        Self::send(request).map_err(|e| format!("POST {path} at {}: {e}", self.address))
    }

    /// Sends a POST request with a streamed body, which is chunked if `length` is unknown.
    #[track_caller]
    pub fn post_stream(&self, path: &str, body: impl Read + Send + 'static, length: Option<u64>) -> Reply {
        let body = match length {
            Some(length) => Body::sized(body, length),
            None => Body::new(body),
        };
        let request = self.request(Method::POST, path).timeout(BULK_TIMEOUT).body(body);
        Self::send(request).unwrap_or_else(|e| panic!("POST {path}: {e}"))
    }

    /// Sends a GET request and streams the response body.
    #[track_caller]
    pub fn get_stream(&self, path: &str) -> impl Read {
        let response = self.request(Method::GET, path).timeout(BULK_TIMEOUT).send();
        let response = response.unwrap_or_else(|e| panic!("GET {path}: {e}"));
        assert_eq!(response.status().as_u16(), 200, "GET {path}");
        response
    }

    /// Sends a request with `target` verbatim, because HTTP libraries normalize `..`. Returns the status code
    /// and the body.
    #[track_caller]
    pub fn raw(&self, method: &str, target: &[u8]) -> (u16, String) {
        let mut stream = TcpStream::connect(&self.address).expect("connect");
        stream.set_read_timeout(Some(TIMEOUT)).expect("set a time-out");
        let mut request = format!("{method} ").into_bytes();
        request.extend_from_slice(target);
        let rest = format!(
            " HTTP/1.1\r\nHost: {}\r\nConnection: close\r\nContent-Length: 4\r\n\r\nbody",
            self.address
        );
        request.extend_from_slice(rest.as_bytes());
        stream.write_all(&request).expect("send a request");
        let mut answer = Vec::new();
        // A server that refuses the request early may reset the connection after its response.
        let _ = stream.read_to_end(&mut answer);
        let answer = String::from_utf8_lossy(&answer).into_owned();
        let status = answer
            .split_whitespace()
            .nth(1)
            .and_then(|code| code.parse().ok());
        let body = answer.split_once("\r\n\r\n").map_or("", |(_, body)| body);
        (
            status.unwrap_or_else(|| panic!("no HTTP answer to {}: {answer:?}", target.escape_ascii())),
            body.to_string(),
        )
    }
}
