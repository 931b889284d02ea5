//! `quorumfs tls list` and `tls revoke`.

use std::path::Path;

use anyhow::bail;
use itertools::Itertools as _;
use quorumfs_api::endpoints::{ListCertificates, RevokeCertificate};
use quorumfs_api::identities::{AuthorityView, CertificateView, RevokeRequest};
use quorumfs_api_client::{Node, Reply};
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::output::{print, text_table};
use quorumfs_proto::Sha256;
use quorumfs_runtime::tls::issue::Subject;

use crate::credentials::{self, short_key};

/// A shorter text is not taken for the beginning of a key.
const KEY_DIGITS_MIN: usize = 8;

pub fn list(certificates: Vec<CertificateView>) {
    let rows = certificates.iter().map(|certificate| {
        let state = match certificate.slot {
            _ if certificate.revoked => "revoked".into(),
            Some(slot) => format!("node {slot}"),
            None => "-".into(),
        };
        let expires = certificate.expires.as_deref().and_then(|time| time.get(..10));
        [
            short_key(&certificate.key),
            &certificate.name,
            certificate.role.as_deref().unwrap_or("-"),
            &state,
            expires.unwrap_or("-"),
            &credentials::creator(&certificate.created_by),
        ]
        .map(String::from)
    });
    let headings = ["KEY", "NAME", "ROLE", "STATE", "EXPIRES", "ISSUED THROUGH"];
    print(&text_table(headings, rows));
}

/// Revokes the certificate in `file`, or else the one with that name. Returns the state of the CA.
pub fn revoke(node: &Node, file: &Path, undo: bool) -> anyhow::Result<Reply<AuthorityView>> {
    let text = file.to_string_lossy();
    let (certificate, key) = if file.is_file() || text.contains('/') || text.ends_with(".pem") {
        let certificate = std::fs::read_to_string(file).or_cannot("read", file)?;
        let subject = Subject::of(&certificate).or_cannot("use", file)?;
        (Some(certificate), Sha256::of(&subject.public_key).to_string())
    } else {
        (None, key_named(&node.call(ListCertificates)?, &text, undo)?)
    };
    let request = RevokeRequest {
        key: certificate.is_none().then(|| key.clone()),
        certificate,
        undo,
    };
    let send = || node.reply(RevokeCertificate { body: &request });
    if undo {
        send()
    } else {
        credentials::revoke_and_report(node, &[&key], send)
    }
}

/// Finds a key by its beginning, its holder or its member. Of several with one name, only those count that
/// the command would change.
fn key_named(certificates: &[CertificateView], name: &str, undo: bool) -> anyhow::Result<String> {
    let is_key = |found: &&CertificateView| name.len() >= KEY_DIGITS_MIN && found.key.starts_with(name);
    let is_named = |found: &&CertificateView| {
        found.name == name || found.slot.is_some_and(|slot| slot.to_string() == name)
    };
    // No name can hide a key.
    let mut found = Vec::from_iter(certificates.iter().filter(is_key));
    if found.is_empty() {
        found.extend(certificates.iter().filter(is_named));
    }
    if found.iter().any(|found| found.revoked == undo) {
        found.retain(|found| found.revoked == undo);
    } else {
        found.truncate(1);
    }
    match &found.into_iter().unique_by(|found| &found.key).collect_vec()[..] {
        [] => bail!("no file and no certificate is named '{name}'; `quorumfs tls list` shows the names"),
        [only] => Ok(only.key.clone()),
        several => bail!(
            "several certificates are named '{name}'; give a key:\n  {}",
            several
                .iter()
                .map(|found| credentials::of_certificate(found).line())
                .join("\n  ")
        ),
    }
}
