//! Finds the bucket and the key that a request addresses, in path style or in virtual-host style.
//!
//! Invariant: only the host and the decoded path decide, and a signature covers both.

use quorumfs_proto::Name;

use super::error::{Code, S3Error};
use super::key::{Key, bucket_name};
use super::unsupported::check_version;
use super::uri::{Parameters, decode, encode_path};

/// What a request addresses.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Address {
    /// The list of buckets.
    Service,
    /// A bucket.
    Bucket(Name),
    /// An object in a bucket.
    Object(Name, Key),
}

impl Address {
    /// Returns the name of the bucket.
    pub fn bucket(&self) -> Option<&Name> {
        match self {
            Address::Service => None,
            Address::Bucket(bucket) | Address::Object(bucket, _) => Some(bucket),
        }
    }

    /// Parses a percent-encoded path. The host names the bucket if it is a subdomain of `localhost` or of one
    /// of `domains`.
    pub fn parse(host: &str, path: &str, domains: &[String]) -> Result<Address, S3Error> {
        let path = decode(path)?;
        let path = path.strip_prefix('/').unwrap_or(&path);
        let host = host.to_ascii_lowercase();
        let (bucket, key) = match bucket_in_host(&host, domains) {
            Some(bucket) => (bucket, path),
            None if path.is_empty() => return Ok(Address::Service),
            None => path.split_once('/').unwrap_or((path, "")),
        };
        let bucket = bucket_name(bucket.as_bytes())?;
        Ok(match key {
            "" => Address::Bucket(bucket),
            key => Address::Object(bucket, Key::parse(key.as_bytes())?),
        })
    }
}

/// Rejects a subdomain of the node's advertised `address` that `domains` do not cover. Clients derive such
/// hosts from the endpoint, and in path style the beginning of their key would be taken for the bucket.
pub fn check_host(host: &str, address: &str, domains: &[String]) -> Result<(), S3Error> {
    let [host, own] = [host, address].map(|text| host_name(text).to_ascii_lowercase());
    let is_subdomain = host
        .strip_suffix(own.as_str())
        .is_some_and(|start| start.ends_with('.'));
    if is_subdomain && !domains.contains(&host) && bucket_in_host(&host, domains).is_none() {
        return Err(unknown_domain());
    }
    Ok(())
}

/// Returns the URL of an object without its scheme, in the style of a request that was sent to `host`.
pub fn location(host: &str, domains: &[String], bucket: &str, key: &Key) -> String {
    let path = match bucket_in_host(&host.to_ascii_lowercase(), domains) {
        Some(_) => key.as_str().to_string(),
        None => format!("{bucket}/{}", key.as_str()),
    };
    format!("{host}/{}", encode_path(path.as_bytes()))
}

/// Returns the error for a request in virtual-host style whose domain is not configured.
pub fn unknown_domain() -> S3Error {
    Code::InvalidRequest.because(
        "the bucket seems to be part of the host name; enable path-style addresses in the client, or start the nodes with \
         --s3-domain and the host name of the client's endpoint",
    )
}

fn host_name(host: &str) -> &str {
    quorumfs_proto::address::split(host).0.trim_end_matches('.')
}

fn bucket_in_host<'a>(host: &'a str, domains: &[String]) -> Option<&'a str> {
    let host = host_name(host);
    let is_domain =
        |name: &str| name == "localhost" || domains.iter().any(|domain| domain.eq_ignore_ascii_case(name));
    if is_domain(host) {
        return None;
    }
    let (end, _) = host
        .match_indices('.')
        .find(|(at, _)| is_domain(&host[at + 1..]))?;
    Some(&host[..end])
}

/// Parses the value of `x-amz-copy-source` into a bucket and a key.
pub fn copy_source(value: &str) -> Result<(Name, Key), S3Error> {
    let (path, query) = value.split_once('?').unwrap_or((value, ""));
    let parameters = Parameters::parse(query)?;
    check_version(parameters.get("versionId"))?;
    // Anything else after a question mark is probably part of a key that was not encoded.
    let is_plain = !value.ends_with('?') && parameters.iter().all(|(name, _)| name == "versionId");
    // Unlike in the path of a request, a plus sign stands for a space here.
    match Address::parse("", &path.replace('+', "%20"), &[])? {
        Address::Object(bucket, key) if is_plain => Ok((bucket, key)),
        _ => Err(Code::InvalidArgument.because("x-amz-copy-source must be BUCKET/KEY, percent-encoded")),
    }
}
