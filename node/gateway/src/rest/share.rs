//! The format of share links, and the downloads that they permit. The daemon signs and verifies them.
//!
//! A link is `GRANT/PATH` for a file, and `GRANT/PATH.tar` for a directory. `GRANT` is the URL-safe Base64 of
//! the kind (one byte), the issuer and the expiry time (eight bytes each, big-endian), and the signature.
//!
//! Invariant: a link reaches only its own path, and only while that has the same kind. Its query is ignored.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorumfs_proto::key_listing::{UPLOADS_DIRECTORY, is_in_unfinished_upload};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FileKind, InodeNumber, Name};

use super::{archive, download};
use crate::connections::ClientProgress;
use crate::files::access::Caller;
use crate::files::error::{ApiError, ErrorCode};
use crate::files::path::{FilePath, PathError, encode_path, joined};
use crate::files::{Gateway, locate};

/// The MAC of a link.
pub type Signature = [u8; 16];

/// The type of the shared inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShareKind {
    /// A regular file.
    File = 0,
    /// A directory, which is served as a tar archive.
    Directory = 1,
}

impl ShareKind {
    /// Download tools name their file after the end of the URL.
    fn suffix(self) -> &'static str {
        match self {
            ShareKind::File => "",
            ShareKind::Directory => ".tar",
        }
    }
}

/// The contents of a share link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// The type that the path must have.
    pub kind: ShareKind,
    /// The ID of the token that issued the link.
    pub issuer: u64,
    /// The expiry time, in seconds since 1970.
    pub expires_s: i64,
    /// The path from the root.
    pub path: Vec<Name>,
}

impl Share {
    fn head(&self) -> Vec<u8> {
        [
            &[self.kind as u8][..],
            &self.issuer.to_be_bytes(),
            &self.expires_s.to_be_bytes(),
        ]
        .concat()
    }

    /// Returns the bytes that the signature covers. The path is decoded, because mail programs and proxies
    /// change its encoding.
    pub fn signed_bytes(&self) -> Vec<u8> {
        [self.head(), joined(&self.path)].concat()
    }

    /// Returns the link, without its route.
    pub fn link(&self, signature: &Signature) -> String {
        let grant = URL_SAFE_NO_PAD.encode([self.head(), signature.to_vec()].concat());
        format!(
            "{grant}/{}{}",
            encode_path(&joined(&self.path)),
            self.kind.suffix()
        )
    }

    /// Reverses [`Share::link`]. The signature is not verified.
    pub fn parse(link: &str) -> Option<(Share, Signature)> {
        let (grant, path) = link.split_once('/')?;
        let grant = URL_SAFE_NO_PAD.decode(grant).ok()?;
        let (kind, rest) = grant.split_first()?;
        let (issuer, rest) = rest.split_first_chunk()?;
        let (expires_s, signature) = rest.split_first_chunk()?;
        let kind = *[ShareKind::File, ShareKind::Directory].get(usize::from(*kind))?;
        let path = FilePath::from_url(path.strip_suffix(kind.suffix())?).ok()?;
        let share = Share {
            kind,
            issuer: u64::from_be_bytes(*issuer),
            expires_s: i64::from_be_bytes(*expires_s),
            path: path.names().to_vec(),
        };
        Some((share, signature.try_into().ok()?))
    }
}

/// Creates the 403 for a link that is malformed, forged or revoked.
pub fn invalid_link() -> ApiError {
    ErrorCode::InvalidLink
        .because("this link is incomplete or has been revoked")
        .hint("check that all of it was copied, or ask its sender for a new one")
}

/// Whether an entry of an archive is outside the unfinished S3 uploads. S3 hides those, so their owner would
/// not know that a link to the bucket includes them. `tar` creates their parent by itself if it also has
/// other files.
fn is_shared(path: &[u8], kind: FileKind) -> bool {
    let is_parent = path.rsplit(|byte| *byte == b'/').next() == Some(UPLOADS_DIRECTORY.as_bytes());
    !(is_in_unfinished_upload(path) || (is_parent && kind == FileKind::Directory))
}

impl Gateway {
    /// Returns the type of `path`, as seen by a token that is restricted to `home`.
    ///
    /// # Errors
    /// 400 for the root and for `.snapshots`, 404 if the path does not exist, and 409 if it is neither a file
    /// nor a directory.
    pub async fn share_kind(&self, path: &[Name], home: Vec<Name>) -> Result<ShareKind, ApiError> {
        let path = FilePath::from_names(path.to_vec()).ok_or(PathError::Empty)?;
        let access = Caller::internal(&self.0, home).access().await?;
        let found = locate::find_entry(&access, &path).await?;
        if found.inode.snapshot() == Some(SnapshotId::LIST) || found.inode.in_present() == InodeNumber::ROOT {
            let message = "a link cannot share all snapshots at once, or the root in a snapshot";
            return Err(ErrorCode::InvalidPath
                .because(message)
                .hint("name a file or a directory in one snapshot, such as docs/.snapshots/NAME"));
        }
        if found.kind == FileKind::Directory {
            return Ok(ShareKind::Directory);
        }
        locate::require_file(&access, path.names(), &found).await?;
        Ok(ShareKind::File)
    }

    /// Serves a verified link whose issuer is restricted to `home`.
    ///
    /// # Errors
    /// Those of a download, without details about other files or the cluster.
    pub async fn serve_share(
        &self,
        share: Share,
        home: Vec<Name>,
        request: Request,
    ) -> Result<Response, ApiError> {
        let (head, _) = request.into_parts();
        let caller = Caller {
            service: self.0.clone(),
            progress: ClientProgress::of(&head, self.0.node.timeouts),
            home: home.into(),
            owner: None,
        };
        let served = match share.kind {
            ShareKind::Directory => {
                archive::archive_of(caller, share.path, archive::Options::default(), &is_shared).await
            }
            ShareKind::File => {
                let path = FilePath::from_names(share.path).ok_or(PathError::Empty)?;
                download::download_from(caller, path, head, download::Description::AsUploaded).await
            }
        };
        let response = served.map_err(|error| match error.status {
            StatusCode::NOT_FOUND | StatusCode::CONFLICT => {
                ErrorCode::NotFound.because("the shared file or directory has been moved or deleted")
            }
            StatusCode::SERVICE_UNAVAILABLE => {
                ApiError::unavailable("the download is unavailable at the moment").hint("try again later")
            }
            _ => error,
        })?;
        let headers = [
            // The URL is a secret, which neither the sites that a document refers to nor search engines may
            // pass on.
            ("referrer-policy", "no-referrer"),
            ("x-robots-tag", "noindex"),
            // A proxy's cache would serve an archive after its link has ended.
            ("cache-control", "private, no-cache"),
        ];
        Ok((headers, response).into_response())
    }
}
