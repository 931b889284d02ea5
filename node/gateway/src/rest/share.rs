//! The format of share links, and the downloads that they permit. The daemon signs and verifies them.
//!
//! A link is `GRANT/PATH` for a file, and `GRANT/PATH.tar` for a directory. `GRANT` is the URL-safe Base64 of
//! the kind (one byte), the issuer, the expiry time and the ID of the link (eight bytes each, big-endian),
//! and the signature. A link of release 0.5.0 has no ID, and stays valid until it expires.
//!
//! Invariant: a link delivers only what its issuer may read at that moment. Its query is ignored.

use axum::extract::Request;
use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorumfs_proto::key_listing::{UPLOADS_DIRECTORY, is_in_unfinished_upload};
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Acl, Attributes, FileKind, FsError, InodeNumber, Name};

use super::{archive, download};
use crate::connections::ClientProgress;
use crate::files::access::{Access, Caller, if_present, if_visible};
use crate::files::entries::Entries;
use crate::files::error::{ApiError, CallError, ErrorCode};
use crate::files::path::{FilePath, PathError, encode_path, joined};
use crate::files::{Actor, Gateway, Rights, locate};
use axum::http::request::Parts;
use quorumfs_proto::permissions::{LIST, READ, Reader, permits};

/// The MAC of a link.
pub type Signature = [u8; 16];

/// The bit of the kind that announces an ID.
const HAS_ID: u8 = 2;
/// The number of entries among which a link looks for an inode that has moved.
const SEARCHED_MAX: usize = 100_000;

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

/// What a link's record says about its file or directory.
#[derive(Debug, Default)]
pub struct Shared {
    /// The inode; `None` if the link serves whatever has its path.
    pub inode: Option<InodeNumber>,
    /// Who could list the directory when the link was created. Unless the issuer is a checked user, the link
    /// delivers only what all of them may read.
    pub readers: Vec<Reader>,
}

/// The contents of a share link.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Share {
    /// The type that the path must have.
    pub kind: ShareKind,
    /// The ID of the token that issued the link.
    pub issuer: u64,
    /// The ID of the link's own record.
    pub id: Option<u64>,
    /// The expiry time, in seconds since 1970.
    pub expires_s: i64,
    /// The path from the root.
    pub path: Vec<Name>,
}

impl Share {
    fn head(&self) -> Vec<u8> {
        [
            &[self.kind as u8 | if self.id.is_some() { HAS_ID } else { 0 }][..],
            &self.issuer.to_be_bytes(),
            &self.expires_s.to_be_bytes(),
            &Vec::from_iter(self.id.into_iter().flat_map(u64::to_be_bytes)),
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
        let (expires_s, mut signature) = rest.split_first_chunk()?;
        let mut id = None;
        if kind & HAS_ID != 0 {
            let (bytes, rest) = signature.split_first_chunk()?;
            (id, signature) = (Some(u64::from_be_bytes(*bytes)), rest);
        }
        let kind = *[ShareKind::File, ShareKind::Directory].get(usize::from(kind & !HAS_ID))?;
        let path = FilePath::from_url(path.strip_suffix(kind.suffix())?).ok()?;
        let share = Share {
            kind,
            issuer: u64::from_be_bytes(*issuer),
            id,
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
    /// Returns the type and the inode of `path`, for a client with `rights` that wants to share it.
    ///
    /// # Errors
    /// 400 for the root and for `.snapshots`, 404 if the path does not exist, and 409 if it is neither a file
    /// nor a directory.
    pub async fn find_shared(&self, path: &[Name], rights: Rights) -> Result<(ShareKind, Shared), ApiError> {
        let path = FilePath::from_names(path.to_vec()).ok_or(PathError::Empty)?;
        let access = Caller::internal(&self.0, rights).access().await?;
        let found = locate::find_entry(&access, &path).await?;
        if found.inode.snapshot() == Some(SnapshotId::LIST) || found.inode.in_present() == InodeNumber::ROOT {
            let message = "a link cannot share all snapshots at once, or the root in a snapshot";
            return Err(ErrorCode::InvalidPath
                .because(message)
                .hint("name a file or a directory in one snapshot, such as docs/.snapshots/NAME"));
        }
        let inode = Some(found.inode);
        if found.kind == FileKind::Directory {
            access.require(&found, LIST).await?;
            let readers = readers_of(&access, &found).await?;
            return Ok((ShareKind::Directory, Shared { inode, readers }));
        }
        locate::require_file(&access, path.names(), &found).await?;
        access.require(&found, READ).await?;
        Ok((
            ShareKind::File,
            Shared {
                inode,
                readers: Vec::new(),
            },
        ))
    }

    /// Serves a verified link whose issuer has `rights`.
    ///
    /// # Errors
    /// Those of a download, without details about other files or the cluster.
    pub async fn serve_share(
        &self,
        share: Share,
        shared: Shared,
        rights: Rights,
        request: Request,
    ) -> Result<Response, ApiError> {
        let (head, _) = request.into_parts();
        let caller = Caller {
            service: self.0.clone(),
            progress: ClientProgress::of(&head, self.0.node.timeouts),
            rights,
        };
        let served = serve(caller, share, shared, head).await;
        let response = served.map_err(|error| match error.status {
            StatusCode::NOT_FOUND | StatusCode::CONFLICT => ErrorCode::NotFound
                .because("the shared file or directory has been moved, replaced or deleted"),
            StatusCode::FORBIDDEN => {
                ErrorCode::NotPermitted.because("the link's sender can no longer read this")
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

async fn serve(
    caller: Caller,
    share: Share,
    Shared { inode, readers }: Shared,
    head: Parts,
) -> Result<Response, ApiError> {
    let mut access = caller.access().await?;
    let at_path = if_visible(access.resolve(&share.path).await)?;
    let found = match (at_path, inode) {
        (Some(found), _) if inode.is_none_or(|inode| inode == found.inode) => Some(found),
        (_, Some(inode)) if !inode.is_past() => find_moved(&access, inode, &share.path).await?,
        _ => None,
    };
    match (found, share.kind) {
        (Some(found), ShareKind::File) if found.kind == FileKind::File => {
            let path = FilePath::from_names(share.path).ok_or(PathError::Empty)?;
            download::download_from(access, path, head, download::Description::Shared(found.inode)).await
        }
        (Some(found), ShareKind::Directory) if found.kind == FileKind::Directory => {
            if access.caller.rights.actor == Actor::Unchecked {
                // Neither closing the directory nor opening it may make the link deliver more.
                let like = [readers, readers_of(&access, &found).await?].concat().into();
                let granted_depth = share.path.len();
                access.caller.rights.actor = Actor::Guests { like, granted_depth };
            }
            archive::archive_of(access, share.path, found, archive::Options::default(), &is_shared).await
        }
        _ => Err(FsError::NotFound.into()),
    }
}

/// Returns `inode`, which is no longer at `path`, if it is still within reach. Files do not record their
/// directories, so this searches, beginning near the old place.
async fn find_moved(
    access: &Access,
    inode: InodeNumber,
    path: &[Name],
) -> Result<Option<Attributes>, CallError> {
    let rights = &access.caller.rights;
    let Some(found) = if_present(access.attributes(inode).await)?.filter(|found| found.links > 0) else {
        return Ok(None);
    };
    let mut left = Vec::new();
    for depth in rights.home.len()..path.len() {
        left.extend(if_visible(access.resolve(&path[..depth]).await)?.map(|found| found.inode));
    }
    let ancestors = left.clone();
    let mut count = 0;
    while let Some(directory) = left.pop() {
        let mut entries = Entries::of(directory);
        while let Some(entry) = if_visible(entries.next(access).await)?.flatten() {
            count += 1;
            if entry.inode == inode || count == SEARCHED_MAX {
                let reaches_all = rights.home.is_empty() && !rights.is_restricted();
                return Ok((entry.inode == inode || reaches_all).then_some(found));
            }
            if entry.kind == FileKind::Directory && !ancestors.contains(&entry.inode) {
                left.push(entry.inode);
            }
        }
    }
    Ok(None)
}

/// Returns who may list `folder`. Its owner counts only if nobody else may, because the owner's groups are
/// unknown.
async fn readers_of(access: &Access, folder: &Attributes) -> Result<Vec<Reader>, ApiError> {
    let acl = access.access_acl(folder).await?.map(|value| Acl::decode(&value));
    let acl = acl.transpose()?.flatten();
    let mut like = vec![(None, None), (None, Some(folder.gid))];
    like.extend(acl.iter().flat_map(Acl::named));
    like.retain(|(uid, gid)| permits(*uid, |group| Some(group) == *gid, folder, acl.as_ref(), LIST));
    if like.is_empty() {
        like.push((Some(folder.uid), Some(folder.gid)));
    }
    Ok(like)
}
