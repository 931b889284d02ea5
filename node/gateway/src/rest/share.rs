//! The format of share links, and the downloads that they permit. The daemon signs and verifies them.
//!
//! A link is `GRANT/PATH` for a file, and `GRANT/PATH.tar` for a directory. `GRANT` is the URL-safe Base64 of the kind (one byte), the
//! issuer and the expiry time (eight bytes each, big-endian), and the signature.
//!
//! Invariant: a link reaches only its own path, and only while that has the same kind. Its query is ignored.

use axum::extract::Request;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_ENCODING, CONTENT_LANGUAGE, CONTENT_TYPE, ETAG};
use axum::http::request::Parts;
use axum::http::{HeaderName, HeaderValue, StatusCode};
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorumfs_proto::key_listing::{UPLOADS_DIRECTORY, is_in_unfinished_upload};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{FileKind, InodeNumber, Name};

use super::{archive, download};
use crate::connections::ClientProgress;
use crate::files::access::{Access, Caller, changed_each_time, if_exists};
use crate::files::conditional::etag;
use crate::files::error::{ApiError, ErrorCode};
use crate::files::path::{FilePath, PathError, encode_path, joined};
use crate::files::{Gateway, locate, media};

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

    /// Returns the bytes that the signature covers. The path is decoded, because mail programs and proxies change its encoding.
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

/// The stored headers of an S3 object that a link returns. They say how to read its bytes.
const DESCRIBING_HEADERS: [HeaderName; 4] = [
    CONTENT_TYPE,
    CONTENT_ENCODING,
    CONTENT_LANGUAGE,
    CONTENT_DISPOSITION,
];

/// Whether an entry of an archive is outside the unfinished S3 uploads. S3 hides those, so their owner would not know that a link
/// to the bucket includes them. `tar` creates their parent by itself if it also has other files.
fn is_shared(path: &[u8], kind: FileKind) -> bool {
    let is_parent = path.rsplit(|byte| *byte == b'/').next() == Some(UPLOADS_DIRECTORY.as_bytes());
    !(is_in_unfinished_upload(path) || (is_parent && kind == FileKind::Directory))
}

/// Serves a file with the headers that it was uploaded with. Returns `None` if it changed between the two reads.
async fn described_download(
    access: &Access,
    path: &FilePath,
    head: &Parts,
) -> Result<Option<Response>, ApiError> {
    let mut response = download::download_from(access.caller.clone(), path.clone(), head.clone()).await?;
    // A browser would add the headers of a 304 to those that it has cached.
    if !access.has_objects || response.status() == StatusCode::NOT_MODIFIED {
        return Ok(Some(response));
    }
    let inode = locate::find_entry(access, path).await?.inode;
    let headers = response.headers_mut();
    let object = if_exists(access.object(inode, Vec::new()).await)?.and_then(|lookup| lookup.found);
    let Some(object) = object.filter(|object| {
        headers
            .get(ETAG)
            .is_some_and(|tag| *tag == etag(&object.attributes))
    }) else {
        return Ok(None);
    };
    for (name, value) in object.record.iter().flat_map(|record| &record.headers) {
        let known = DESCRIBING_HEADERS
            .into_iter()
            .find(|known| known == name.as_str());
        // Clients send this type when they know none, and the name may tell more.
        let is_unknown = name == CONTENT_TYPE.as_str() && value.ends_with(b"/octet-stream");
        if let (Some(name), Ok(value), false) = (known, HeaderValue::from_bytes(value), is_unknown) {
            headers.insert(name, value);
        }
    }
    media::drop_transfer_coding(headers);
    media::confine(headers);
    Ok(Some(response))
}

impl Gateway {
    /// Returns the type of `path`, as seen by a token that is restricted to `home`.
    ///
    /// # Errors
    /// 400 for the root and for `.snapshots`, 404 if the path does not exist, and 409 if it is neither a file nor a directory.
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
                let serving = async {
                    let access = caller.access().await?;
                    let response =
                        download::until_unchanged(|| described_download(&access, &path, &head)).await?;
                    response.ok_or_else(changed_each_time)
                };
                serving.await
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
            // The URL is a secret, which neither the sites that a document refers to nor search engines may pass on.
            ("referrer-policy", "no-referrer"),
            ("x-robots-tag", "noindex"),
            // A proxy's cache would serve an archive after its link has ended.
            ("cache-control", "private, no-cache"),
        ];
        Ok((headers, response).into_response())
    }
}
