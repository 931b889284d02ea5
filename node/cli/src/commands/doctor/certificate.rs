//! Checks that a node's certificate is usable, when it expires, and whether a peer's has the same CA.

use std::fs;
use std::path::Path;

use anyhow::ensure;
use quorumfs_runtime::tls::{Certificates, IdentityFiles, TlsFiles, certificates_in, ending};
use time::OffsetDateTime;
use x509_parser::extensions::GeneralName;

use super::CheckResult;
use super::CheckResult::{Expired, Good, Notice};
use crate::setup::{hosts, probe};

/// Judges the expiry, and fails if the files are unusable; `host` is the name or address by which others
/// reach the node.
pub fn check(
    authority: &Path,
    certificate: &Path,
    key: &Path,
    host: Option<&str>,
) -> anyhow::Result<(CheckResult, String)> {
    let identity = Some(IdentityFiles {
        certificate: certificate.into(),
        key: key.into(),
    });
    let read = Certificates::read(&TlsFiles {
        authority: authority.into(),
        identity,
    })?;
    let chain = certificates_in(&fs::read_to_string(certificate)?);
    let file = certificate.display();
    if let (Some(own), Some(host)) = (chain.first(), host) {
        ensure!(
            is_for(own, host)?,
            "{file}: the certificate is not for {host}, the name by which others reach this node"
        );
    }
    let is_trusted = chain.iter().any(|own| is_signed(&read, own));
    ensure!(is_trusted, "{file} is not from the CA in {}", authority.display());
    let ends = read.ends_unix_s();
    let left_s = ends - OffsetDateTime::now_utc().unix_timestamp();
    Ok(match ending(ends) {
        Some(ends) => (
            if left_s > 0 { Notice } else { Expired },
            format!("{file}, or its CA certificate, {ends}"),
        ),
        None => (
            Good,
            format!("the certificate is valid for {} days", left_s / 86_400),
        ),
    })
}

/// Whether `address` presents a certificate from another CA than the one in the file `authority`.
pub fn is_foreign(authority: &Path, address: &str) -> anyhow::Result<bool> {
    let trusted = Certificates::of_authority(&fs::read_to_string(authority)?)?;
    let (host, port) = hosts::split(address)?;
    Ok(!probe::presents(host, port, |shown| is_signed(&trusted, shown))?)
}

fn is_signed(trusted: &Certificates, certificate: &[u8]) -> bool {
    let facts = trusted.facts_of(&certificate.into());
    facts.is_some_and(|facts| facts.issuer.is_some())
}

fn is_for(certificate: &[u8], host: &str) -> anyhow::Result<bool> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)?;
    let names = parsed.subject_alternative_name().ok().flatten();
    let names = names.map_or(&[][..], |names| &names.value.general_names);
    let is_host = |name: &GeneralName<'_>| match name {
        GeneralName::DNSName(name) => name.eq_ignore_ascii_case(host),
        GeneralName::IPAddress(octets) => match host.trim_matches(['[', ']']).parse() {
            Ok(std::net::IpAddr::V4(address)) => address.octets() == **octets,
            Ok(std::net::IpAddr::V6(address)) => address.octets() == **octets,
            Err(_) => false,
        },
        _ => false,
    };
    Ok(names.iter().any(is_host))
}
