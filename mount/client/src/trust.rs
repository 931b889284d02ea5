//! The CAs that a client trusts. If they came from a token file, they follow those of the leader, and are
//! saved in that file.
//!
//! Invariants: only saved CAs are reported. The leader sends its own for as long as the report differs, which
//! also repeats a save that has failed. No call waits for the disk.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;
use quorumfs_runtime::tls::{Certificates, Fingerprint, fingerprints_in, unverified};
use quorumfs_wire::TrustReport;
use tokio::sync::Notify;

use crate::token_file::TokenFile;

#[derive(Debug)]
pub(crate) struct Trust {
    pub(crate) certificates: Arc<Certificates>,
    file: Option<TokenFile>,
    saved: Mutex<Vec<Fingerprint>>,
    /// The leader's CAs, until an attempt to save them begins.
    unsaved: Mutex<Option<String>>,
    has_work: Notify,
}

impl Trust {
    pub(crate) fn new(certificates: Arc<Certificates>, file: Option<TokenFile>) -> Arc<Trust> {
        Arc::new(Trust {
            saved: Mutex::new(fingerprints_in(&certificates.authority_pem())),
            certificates,
            file,
            unsaved: Mutex::default(),
            has_work: Notify::new(),
        })
    }

    pub(crate) fn follows(&self) -> bool {
        self.file.is_some()
    }

    pub(crate) fn report(&self) -> TrustReport {
        let saved = if self.follows() {
            self.saved.lock().clone()
        } else {
            fingerprints_in(&self.certificates.authority_pem())
        };
        TrustReport {
            authorities: saved.into_iter().map(Bytes::from_owner).collect(),
            issuer: self.certificates.issuer().map(Bytes::from_owner),
            follows: self.follows(),
        }
    }

    /// Uses the leader's CAs from now on, and has them saved.
    pub(crate) fn learn(&self, pem: String) {
        if self.follows() && !pem.is_empty() && self.certificates.replace_authority(&pem).is_ok() {
            *self.unsaved.lock() = Some(pem);
            self.has_work.notify_one();
        }
    }

    /// If a handshake has failed because of an unknown CA, adds the remedy to its `error`, and looks whether
    /// that was applied.
    pub(crate) fn explain(&self, error: io::Error) -> io::Error {
        if !unverified::is_unknown_authority(&error) {
            return error;
        }
        self.has_work.notify_one();
        let remedy = match (
            self.certificates.files(),
            self.file.as_ref().and_then(TokenFile::path),
        ) {
            (Some(files), _) => format!("copy a node's ca.pem to {}", files.authority.display()),
            (None, Some(path)) => format!(
                "repeat its `quorumfs invite` with --long, and write the output to {}, which also lets a running mount continue",
                path.display()
            ),
            (None, None) => String::from("mount again with a new invitation"),
        };
        io::Error::other(format!(
            "{error}. If this machine has missed a replacement of the cluster's CA, {remedy}"
        ))
    }

    /// Keeps the token file and the CAs in step; never returns.
    pub(crate) async fn follow(self: &Arc<Self>, report_soon: impl Fn()) {
        let mut has_warned = false;
        loop {
            self.has_work.notified().await;
            let own = self.clone();
            let before = self.saved.lock().clone();
            if let Ok(Err(error)) = quorumfs_runtime::blocking(move || own.save_or_reload()).await
                && !std::mem::replace(&mut has_warned, true)
            {
                tracing::warn!(
                    "the cluster's CA has changed, and unless it can be saved, the next mount needs a new token: {error:#}"
                );
            }
            if before != *self.saved.lock() {
                has_warned = false;
                tracing::info!("saved the cluster's CAs in the token file");
                report_soon();
            }
        }
    }

    fn save_or_reload(&self) -> anyhow::Result<()> {
        let Some(file) = &self.file else { return Ok(()) };
        let unsaved = self.unsaved.lock().take();
        if let Some(pem) = unsaved {
            file.save_authority(&pem)?;
            *self.saved.lock() = fingerprints_in(&pem);
        } else if let Some(pem) = file.reread().and_then(|string| string.authority) {
            // The file may be meant for another cluster, so its CAs are only added. An unchanged file must
            // not bring a retired CA back.
            let in_use = self.certificates.authority_pem();
            let known = [fingerprints_in(&in_use), self.saved.lock().clone()].concat();
            if fingerprints_in(&pem).iter().any(|ca| !known.contains(ca)) {
                self.certificates.replace_authority(&(in_use + &pem))?;
            }
        }
        Ok(())
    }
}
