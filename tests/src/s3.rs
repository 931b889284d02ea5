//! A blocking S3 client that signs with signature version 4.
//!
//! It shares no code with the gateway, so that a mistake in one is not repeated in the other. It never
//! retries. A *target* is a percent-encoded path with an optional query, such as `/bucket/key?uploads`.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_decode_str, percent_encode};
use ring::{digest, hmac};
use serde::Deserialize;
use serde_json::json;

use crate::http::{Http, Reply};

const ALGORITHM: &str = "AWS4-HMAC-SHA256";
const ESCAPED_IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const ESCAPED_IN_PATH: &AsciiSet = &ESCAPED_IN_QUERY.remove(b'/');

/// The S3 credentials of a token.
#[derive(Clone, Debug, Deserialize)]
pub struct Keys {
    /// The access key ID.
    #[serde(rename = "access_key_id")]
    pub access: String,
    /// The secret access key.
    #[serde(rename = "secret_access_key")]
    pub secret: String,
}

/// The S3 port of one node, and the keys to sign with.
#[derive(Clone, Debug)]
pub struct S3 {
    http: Http,
    keys: Keys,
}

impl S3 {
    /// Signs the requests of `http` with `keys`.
    pub fn new(http: Http, keys: Keys) -> S3 {
        S3 { http, keys }
    }

    /// Returns a client of the same node with other keys.
    pub fn with_keys(&self, keys: Keys) -> S3 {
        S3::new(self.http.clone(), keys)
    }

    /// The keys that this client signs with.
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// The URL of the port, without a trailing slash.
    pub fn endpoint(&self) -> String {
        self.http.url("")
    }

    /// A client of the same port that does not sign.
    pub fn unsigned(&self) -> &Http {
        &self.http
    }

    /// Returns all headers of a signed request. A `host`, `x-amz-date` or `x-amz-content-sha256` in `headers`
    /// replaces the default.
    pub fn sign(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: &[u8],
    ) -> Vec<(String, String)> {
        let mut all = self.host_header();
        all.insert("x-amz-date".into(), now());
        all.extend(
            headers
                .iter()
                .map(|(name, value)| (name.to_lowercase(), value.to_string())),
        );
        let payload = all
            .entry("x-amz-content-sha256".into())
            .or_insert_with(|| sha256(body))
            .clone();
        let time = &all["x-amz-date"];
        let authorization = format!(
            "{ALGORITHM} Credential={}/{}, SignedHeaders={}, Signature={}",
            self.keys.access,
            scope(time),
            names(&all),
            self.signature(time, &canonical_request(method, target, &all, &payload))
        );
        all.insert("authorization".into(), authorization);
        all.into_iter().collect()
    }

    /// Returns a target that [`S3::unsigned`] can request for the next `seconds`.
    pub fn presign(&self, method: &str, target: &str, seconds: u64) -> String {
        let time = now();
        let separator = if target.contains('?') { '&' } else { '?' };
        let credential = recode(
            &format!("{}/{}", self.keys.access, scope(&time)),
            ESCAPED_IN_QUERY,
        );
        let target = format!(
            "{target}{separator}X-Amz-Algorithm={ALGORITHM}&X-Amz-Credential={credential}&X-Amz-Date={time}\
             &X-Amz-Expires={seconds}&X-Amz-SignedHeaders=host"
        );
        let request = canonical_request(method, &target, &self.host_header(), "UNSIGNED-PAYLOAD");
        format!("{target}&X-Amz-Signature={}", self.signature(&time, &request))
    }

    fn host_header(&self) -> BTreeMap<String, String> {
        BTreeMap::from([("host".into(), self.http.address().into())])
    }

    /// Returns the fields of a form that may upload within the next ten minutes under `conditions`. The key
    /// is not among them.
    pub fn presign_form(&self, conditions: serde_json::Value) -> Vec<(&'static str, String)> {
        let time = now();
        let mut fields = vec![
            ("x-amz-algorithm", ALGORITHM.to_string()),
            (
                "x-amz-credential",
                format!("{}/{}", self.keys.access, scope(&time)),
            ),
            ("x-amz-date", time.clone()),
        ];
        let mut conditions = conditions.as_array().expect("a list of conditions").clone();
        conditions.extend(fields.iter().map(|(name, value)| json!({*name: value})));
        let expiration = jiff::Timestamp::now() + jiff::SignedDuration::from_mins(10);
        let policy = json!({"expiration": expiration.to_string(), "conditions": conditions});
        let policy = BASE64_STANDARD.encode(policy.to_string());
        fields.push(("x-amz-signature", self.mac(&time, &policy)));
        fields.push(("policy", policy));
        fields
    }

    fn signature(&self, time: &str, canonical_request: &str) -> String {
        let digest = sha256(canonical_request.as_bytes());
        self.mac(time, &format!("{ALGORITHM}\n{time}\n{}\n{digest}", scope(time)))
    }

    fn mac(&self, time: &str, text: &str) -> String {
        let mut key = format!("AWS4{}", self.keys.secret).into_bytes();
        for message in scope(time).split('/').chain([text]) {
            key = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &key), message.as_bytes())
                .as_ref()
                .to_vec();
        }
        hex::encode(key)
    }

    /// Sends a signed request to a node that may be down.
    pub fn try_ask(
        &self,
        method: &str,
        target: &str,
        headers: &[(&str, &str)],
        body: impl AsRef<[u8]>,
    ) -> Result<Reply, String> {
        let signed = self.sign(method, target, headers, body.as_ref());
        let signed = Vec::from_iter(signed.iter().map(|(name, value)| (name.as_str(), value.as_str())));
        self.http.try_ask(method, target, &signed, body.as_ref())
    }

    /// Sends a signed request.
    #[track_caller]
    pub fn ask(&self, method: &str, target: &str, headers: &[(&str, &str)], body: impl AsRef<[u8]>) -> Reply {
        self.try_ask(method, target, headers, body)
            .expect("an S3 response")
    }

    /// PUT.
    #[track_caller]
    pub fn put(&self, target: &str, body: impl AsRef<[u8]>) -> Reply {
        self.ask("PUT", target, &[], body)
    }

    /// POST.
    #[track_caller]
    pub fn post(&self, target: &str, body: impl AsRef<[u8]>) -> Reply {
        self.ask("POST", target, &[], body)
    }

    /// GET.
    #[track_caller]
    pub fn get(&self, target: &str) -> Reply {
        self.ask("GET", target, &[], "")
    }

    /// HEAD.
    #[track_caller]
    pub fn head(&self, target: &str) -> Reply {
        self.ask("HEAD", target, &[], "")
    }

    /// DELETE.
    #[track_caller]
    pub fn delete(&self, target: &str) -> Reply {
        self.ask("DELETE", target, &[], "")
    }
}

impl Reply {
    /// The `ETag` header, with its quotes.
    #[track_caller]
    pub fn etag(&self) -> String {
        let Some(etag) = self.header("etag") else {
            panic!(
                "no ETag in a response with status {}: {}",
                self.status,
                self.text()
            )
        };
        etag.to_string()
    }

    /// The texts of all XML elements called `name`, in document order.
    #[track_caller]
    pub fn elements(&self, name: &str) -> Vec<String> {
        let text = self.text();
        let document = roxmltree::Document::parse(&text).unwrap_or_else(|e| panic!("{e} in: {text}"));
        let found = document
            .descendants()
            .filter(|node| node.tag_name().name() == name);
        found
            .map(|node| node.text().unwrap_or_default().to_string())
            .collect()
    }

    /// The text of the first XML element called `name`.
    #[track_caller]
    pub fn element(&self, name: &str) -> String {
        let Some(text) = self.elements(name).into_iter().next() else {
            panic!("no {name} in: {}", self.text())
        };
        text
    }

    /// Panics unless this is the S3 error with this status and code.
    #[track_caller]
    pub fn expect_error(self, status: u16, code: &str) -> Reply {
        let reply = self.expect(&[status]);
        assert_eq!(reply.element("Code"), code, "{}", reply.text());
        reply
    }
}

/// Percent-encodes a key or a query value.
pub fn encode(text: &str) -> String {
    percent_encode(text.as_bytes(), ESCAPED_IN_PATH).to_string()
}

/// Converts percent-encoded text to the one encoding that signatures use.
fn recode(text: &str, escaped: &'static AsciiSet) -> String {
    percent_encode(&Vec::from_iter(percent_decode_str(text)), escaped).to_string()
}

fn canonical_request(
    method: &str,
    target: &str,
    headers: &BTreeMap<String, String>,
    payload: &str,
) -> String {
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let mut parameters = Vec::from_iter(query.split_terminator('&').map(|parameter| {
        let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
        [name, value].map(|text| recode(text, ESCAPED_IN_QUERY))
    }));
    parameters.sort();
    let query = Vec::from_iter(parameters.iter().map(|pair| pair.join("="))).join("&");
    let mut lines = vec![method.to_string(), recode(path, ESCAPED_IN_PATH), query];
    for (name, value) in headers {
        lines.push(format!(
            "{name}:{}",
            Vec::from_iter(value.split_ascii_whitespace()).join(" ")
        ));
    }
    lines.extend([String::new(), names(headers), payload.to_string()]);
    lines.join("\n")
}

fn names(headers: &BTreeMap<String, String>) -> String {
    Vec::from_iter(headers.keys().map(String::as_str)).join(";")
}

fn scope(time: &str) -> String {
    format!("{time:.8}/us-east-1/s3/aws4_request")
}

fn now() -> String {
    jiff::Timestamp::now().strftime("%Y%m%dT%H%M%SZ").to_string()
}

fn sha256(bytes: &[u8]) -> String {
    hex::encode(digest::digest(&digest::SHA256, bytes))
}
