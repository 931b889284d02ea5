//! Stores the files that visitors send through an upload link.
//!
//! Invariants:
//! - An upload replaces nothing. If its name is taken, it gets a random suffix.
//! - Neither a response nor the work before it depends on what the directory contains.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use axum::extract::Request;
use axum::http::StatusCode;
use bytes::Bytes;
use quorumfs_proto::limits::NAME_BYTES_MAX;
use quorumfs_proto::{FsError, InodeNumber, Name};

use crate::connections::ClientProgress;
use crate::files::access::{ATTEMPTS_MAX, Caller, changed_each_time, if_exists};
use crate::files::conditional::Guard;
use crate::files::error::{ApiError, ErrorCode};
use crate::files::path::FilePath;
use crate::files::store::{Inspect, Parents, Staged, Upload};
use crate::files::{Gateway, Rights};
use crate::rest::upload::{client_mtime, content_length, reject_unsupported};

/// The longest extension that stays at the end of a name with a suffix.
const EXTENSION_BYTES_MAX: usize = 16;

/// Where an upload link stores files.
pub struct Inbox {
    /// The present path of the directory.
    pub path: Vec<Name>,
    /// Its inode; `None` if the link uses whatever has the path.
    pub inode: Option<InodeNumber>,
    /// The number of bytes that the link still accepts.
    pub bytes_left: u64,
    /// The bytes of the link's uploads that are in progress on this node.
    pub in_flight: Arc<AtomicU64>,
}

/// A file that has arrived, and has no name yet.
pub struct Delivery {
    upload: Upload,
    staged: Staged,
    wanted: FilePath,
    meter: Meter,
}

/// Counts the bytes of an upload, and ends it when those of all in progress reach the limit.
struct Meter {
    bytes: u64,
    bytes_max: u64,
    in_flight: Arc<AtomicU64>,
}

impl Drop for Meter {
    fn drop(&mut self) {
        self.in_flight.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Inspect for Meter {
    async fn inspect(&mut self, chunk: &Bytes) -> Result<(), ApiError> {
        let length = chunk.len() as u64;
        self.bytes += length;
        (self.in_flight.fetch_add(length, Ordering::Relaxed) + length <= self.bytes_max)
            .ok_or_else(link_is_full)
    }
}

/// Creates the 413 for a file that an upload link has no room for.
pub fn link_is_full() -> ApiError {
    ErrorCode::TooLarge
        .because("the file is larger than what this link still accepts")
        .hint("ask its sender for another link")
}

/// Replaces the errors that would tell a visitor something about the directory or the cluster.
fn for_visitor(error: ApiError) -> ApiError {
    match error.status {
        StatusCode::PAYLOAD_TOO_LARGE | StatusCode::REQUEST_TIMEOUT => error,
        _ if error.code == ErrorCode::IncompleteBody => error,
        status if status.is_server_error() && status != StatusCode::INSUFFICIENT_STORAGE => {
            ApiError::unavailable("the file cannot be stored at the moment").hint("try again later")
        }
        _ => ErrorCode::NotPermitted
            .because("this link cannot store the file")
            .hint("tell its sender"),
    }
}

/// Returns `name` with a random suffix before its extension.
fn with_suffix(name: &Name) -> Name {
    let name = name.to_string();
    let dot = name
        .rfind('.')
        .filter(|dot| name.len() - dot <= EXTENSION_BYTES_MAX);
    let (stem, extension) = name.split_at(dot.unwrap_or(name.len()));
    let (stem, extension) = match stem.strip_suffix(".tar") {
        Some(stem) => (stem, format!(".tar{extension}")),
        None => (stem, extension.to_string()),
    };
    let end = format!(" ({:08x}){extension}", rand::random::<u32>());
    let stem = &stem[..stem.floor_char_boundary(NAME_BYTES_MAX - end.len())];
    Name::new(format!("{stem}{end}")).expect("it is a name, and short enough")
}

fn path_in(directory: &[Name], name: Name) -> FilePath {
    FilePath::from_names([directory, &[name]].concat()).expect("it has a name")
}

impl Gateway {
    /// Receives the body of `request` as the file `name`, for a link whose issuer has `rights`.
    ///
    /// # Errors
    /// 413 if the link has no room for it, and 403 for every cause that lies in the directory.
    #[quorumfs_macros::compiled_once]
    pub async fn receive_shared(
        &self,
        inbox: Inbox,
        rights: Rights,
        name: &Name,
        request: Request,
    ) -> Result<Delivery, ApiError> {
        let (head, body) = request.into_parts();
        reject_unsupported(&head.headers)?;
        let announced_bytes = content_length(&head.headers)?;
        if announced_bytes.is_some_and(|bytes| bytes > inbox.bytes_left) {
            return Err(link_is_full());
        }
        // A stranger must neither create the hidden files from which programs read their settings, nor
        // control a terminal.
        let name = name.to_string().replace(char::is_control, "_");
        let name = Name::new(
            name.strip_prefix('.')
                .map_or(name.clone(), |rest| format!("_{rest}")),
        )?;
        let caller = Caller {
            service: self.0.clone(),
            progress: ClientProgress::of(&head, self.0.node.timeouts),
            rights,
            has_admin_scope: false,
        };
        let receiving = async {
            let access = caller.access().await?;
            let found = access.resolve(&inbox.path).await?;
            if inbox.inode.is_some_and(|inode| inode != found.inode) {
                return Err(FsError::NotFound.into());
            }
            let upload = Upload {
                access,
                path: path_in(&inbox.path, with_suffix(&name)),
                wants_absent: true,
                parents: Parents::Required,
                guard: Guard::default(),
                mtime: client_mtime(&head.headers),
                mode: None,
                announced_bytes,
            };
            let mut meter = Meter {
                bytes: 0,
                bytes_max: inbox.bytes_left,
                in_flight: inbox.in_flight,
            };
            let target = upload.resolve_target().await?;
            let staged = upload.receive(&target, body, &mut meter).await?;
            Ok(Delivery {
                upload,
                staged,
                wanted: path_in(&inbox.path, name),
                meter,
            })
        };
        receiving.await.map_err(for_visitor)
    }
}

impl Delivery {
    /// Returns the size of the file.
    pub fn bytes(&self) -> u64 {
        self.meter.bytes
    }

    /// Gives the file a name.
    ///
    /// # Errors
    /// As for [`Gateway::receive_shared`].
    #[quorumfs_macros::compiled_once]
    pub async fn store(mut self) -> Result<(), ApiError> {
        // The link has been charged by now.
        self.meter
            .in_flight
            .fetch_sub(std::mem::take(&mut self.meter.bytes), Ordering::Relaxed);
        self.link().await.map_err(for_visitor)
    }

    async fn link(mut self) -> Result<(), ApiError> {
        if if_exists(self.upload.access.resolve(self.wanted.names()).await)?.is_none() {
            self.upload.path = self.wanted.clone();
        }
        for _ in 0..ATTEMPTS_MAX {
            let linked = match self.upload.resolve_target().await {
                Ok(target) => self.upload.try_link(&self.staged, &target).await,
                Err(error) => Err(error),
            };
            match linked {
                Ok(Some(_)) => return Ok(()),
                Err(error) if !matches!(error.code, ErrorCode::Exists | ErrorCode::Locked) => {
                    return Err(error);
                }
                Ok(None) | Err(_) => {}
            }
            let (directory, name) = self.wanted.split();
            self.upload.path = path_in(directory, with_suffix(name));
        }
        Err(changed_each_time())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_suffix_keeps_the_extension_and_fits() {
        let long = format!("{}.jpeg", "é".repeat(125));
        for (name, start, end) in [
            ("a.tar.gz", "a (", ").tar.gz"),
            ("b", "b (", ")"),
            (&long, "éé", ").jpeg"),
        ] {
            let other = with_suffix(&Name::new(name.to_string()).unwrap()).to_string();
            assert!(other.starts_with(start) && other.ends_with(end), "{other}");
        }
    }
}
