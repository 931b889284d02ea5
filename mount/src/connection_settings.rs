//! Combines the command line, the TLS files and the token file into the addresses and credentials of a mount.
//!
//! Invariants: the command line overrides the mount string. The token file is first read before the process
//! moves into the background, so it may be a pipe.

use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context as _;
use quorumfs_client::{MountToken, TokenFile};
use quorumfs_proto::Sha256;
use quorumfs_runtime::directories::{create_private_dirs, state_directory};
use quorumfs_runtime::tls::Certificates;
use quorumfs_runtime::{mount_table, saved_queues};

use crate::mountpoint::FILESYSTEM_TYPE;
use crate::options::MountRequest;

/// The volume plugin's tokens serve a single mount each, so their address files would only pile up.
const SINGLE_USE_TOKENS: &str = "/run/quorumfs-volumes";

/// How a mount reaches its cluster and authenticates.
#[derive(Debug)]
pub struct Contact {
    pub(crate) identity: crate::identity::Identity,
    pub(crate) addresses: Vec<String>,
    pub(crate) tls: Option<Arc<Certificates>>,
    pub(crate) token: Option<MountToken>,
    /// See [`saved_queues::credential`].
    pub(crate) credential: String,
    token_file: Option<TokenFile>,
    /// The token file, if `tls` comes from it.
    pub(crate) authority_file: Option<TokenFile>,
    /// A hash of the token and the configured addresses.
    address_file_name: Option<String>,
}

impl Contact {
    /// Reads the files that `request` names.
    pub fn read(request: &MountRequest) -> anyhow::Result<Contact> {
        let identity_file = request.options.identity_file.as_deref();
        let mut contact = Contact {
            identity: crate::identity::choose(if request.dry_run { None } else { identity_file })?,
            addresses: request.spec.addresses.clone(),
            tls: request.tls.as_ref().map(Certificates::read).transpose()?,
            token: None,
            credential: saved_queues::credential(None),
            token_file: None,
            authority_file: None,
            address_file_name: None,
        };
        let Some(path) = &request.options.token_file else {
            return Ok(contact);
        };
        let file = TokenFile::read(path)?;
        if file.works_once() {
            eprintln!(
                "quorumfs-mount: an invitation from a pipe works only once; to mount repeatedly, use `quorumfs invite NAME --mount --long`"
            );
        }
        if path
            .metadata()
            .is_ok_and(|file| file.is_file() && file.mode() & 0o004 != 0)
        {
            let path = quorumfs_text::operands([&path]);
            eprintln!("quorumfs-mount: other users may be able to read the token; run `chmod 600 {path}`");
        }
        contact.token_file = Some(file);
        Ok(contact)
    }

    /// Adds what the token file provides. Redeeming an invitation starts threads, so this must follow the
    /// last fork.
    pub(crate) async fn complete(mut self, request: &MountRequest) -> anyhow::Result<Contact> {
        let (Some(mut file), Some(path)) = (self.token_file.take(), &request.options.token_file) else {
            return Ok(self);
        };
        let string = file.complete(&self.addresses).await?;
        self.token = Some(MountToken::new(&string.token).context("the mount token is malformed")?);
        self.credential = saved_queues::credential(Some(&string.token));
        if self.addresses.is_empty() {
            self.addresses = string.addresses;
        }
        if let (None, Some(authority)) = (&self.tls, &string.authority) {
            self.tls = Some(Certificates::of_authority(authority)?);
            self.authority_file = Some(file);
        }
        if !path.starts_with(SINGLE_USE_TOKENS) {
            let identity = format!("{} {}", string.token, self.addresses.join(","));
            self.address_file_name = Some(format!("{}.addresses", Sha256::of(identity.as_bytes())));
        }
        Ok(self)
    }

    /// Returns the file that keeps the cluster's members for the next mount with this token, and creates its
    /// private directory.
    pub(crate) fn address_file(&self, mount_point: &Path) -> Option<PathBuf> {
        let name = self.address_file_name.as_ref()?;
        let directory = outside_mounts(&state_directory()?.join("quorumfs-mount"), mount_point)?;
        if let Err(error) = create_private_dirs(&directory) {
            tracing::warn!(%error, "cannot create {}; the next mount will know only the configured nodes", directory.display());
            return None;
        }
        Some(directory.join(name))
    }
}

/// Resolves the local `path`. Returns `None` if it leads into a QuorumFS mount or below `mount_point`,
/// because any access to it could then wait for the cluster.
pub(crate) fn outside_mounts(path: &Path, mount_point: &Path) -> Option<PathBuf> {
    let mounts = mount_table::read().ok()?.into_iter();
    let mut avoided = Vec::from_iter(
        mounts
            .filter(|mount| mount.kind == FILESYSTEM_TYPE)
            .map(|mount| mount.path),
    );
    avoided.push(mount_point.to_owned());
    let mut directory = PathBuf::new();
    for part in path {
        directory.push(part);
        if !avoided.iter().any(|mount| directory.starts_with(mount)) {
            directory = directory.canonicalize().unwrap_or(directory);
        }
        if avoided.iter().any(|mount| directory.starts_with(mount)) {
            return None;
        }
    }
    Some(directory)
}
