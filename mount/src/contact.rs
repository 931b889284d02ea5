//! Combines the command line, the TLS files and the token file into the addresses and credentials of a mount.
//!
//! Invariants: the command line overrides the mount string. The token file is read once, before the process moves into the
//! background, so it may be a pipe.

use std::os::unix::fs::MetadataExt as _;
use std::sync::Arc;

use anyhow::Context as _;
use quorumfs_client::MountToken;
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::tls::Certificates;

use crate::options::MountRequest;

/// How a mount reaches its cluster and authenticates.
#[derive(Debug)]
pub struct Contact {
    pub(crate) addresses: Vec<String>,
    pub(crate) tls: Option<Arc<Certificates>>,
    pub(crate) token: Option<MountToken>,
}

impl Contact {
    /// Reads the files that `request` names.
    pub fn read(request: &MountRequest) -> anyhow::Result<Contact> {
        let mut contact = Contact {
            addresses: request.spec.addresses.clone(),
            tls: request.tls.as_ref().map(Certificates::read).transpose()?,
            token: None,
        };
        let Some(path) = &request.options.token_file else {
            return Ok(contact);
        };
        let string = MountString::read(path)?;
        if path
            .metadata()
            .is_ok_and(|file| file.is_file() && file.mode() & 0o004 != 0)
        {
            let path = path.display();
            eprintln!("quorumfs-mount: other users may be able to read the token; run `chmod 600 {path}`");
        }
        contact.token = Some(MountToken::new(&string.token).context("the mount token is malformed")?);
        if contact.addresses.is_empty() {
            contact.addresses = string.addresses;
        }
        if let (None, Some(authority)) = (&contact.tls, &string.authority) {
            contact.tls = Some(Certificates::of_authority(authority)?);
        }
        Ok(contact)
    }
}
