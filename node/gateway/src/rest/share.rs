//! The format of share links, and the downloads that they permit. The daemon signs and verifies them.
//!
//! A link is `GRANT/PATH` for a file, `GRANT/PATH.tar` for a directory, and `GRANT/` for uploads. `GRANT` is
//! the URL-safe Base64 of the kind (one byte), the issuer, the expiry time and the ID of the link (eight
//! bytes each, big-endian), and the signature. A link of release 0.5.0 has no ID, and stays valid until it
//! expires.
//!
//! Invariant: a link delivers only what its issuer may read at that moment.

mod page;
mod upload;

use axum::http::StatusCode;
use axum::response::{IntoResponse as _, Response};
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{Acl, Attributes, FileKind, FsError, InodeNumber, Name, trash};

use self::page::is_shared;
use super::{archive, download};
use crate::connections::ClientProgress;
use crate::files::access::{Access, Caller, if_visible};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::path::{FilePath, PathError, encode_path, joined};
use crate::files::{Actor, Gateway, Rights, locate};
use axum::http::request::Parts;
use quorumfs_proto::permissions::{LIST, READ, Reader, SEARCH, WRITE, permits};

pub use self::page::{Part, part_in};
pub use self::upload::{Inbox, link_is_full};

/// The MAC of a link.
pub type Signature = [u8; 16];

/// The bit of the kind that announces an ID.
const HAS_ID: u8 = 2;

/// The type of the shared inode.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ShareKind {
    /// A regular file.
    File = 0,
    /// A directory, which is served as a tar archive.
    Directory = 1,
    /// A directory that accepts new files. The link does not contain its path.
    Upload = 4,
}

impl ShareKind {
    /// Download tools name their file after the end of the URL.
    fn suffix(self) -> &'static str {
        match self {
            ShareKind::File | ShareKind::Upload => "",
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
    /// The path from the root; empty for an upload link.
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

    /// Reverses [`Share::link`]. The signature is not verified. The name of a file may follow an upload link.
    pub fn parse(link: &str) -> Option<(Share, Signature)> {
        let (grant, path) = link.split_once('/').unwrap_or((link, ""));
        let grant = URL_SAFE_NO_PAD.decode(grant).ok()?;
        let (kind, rest) = grant.split_first()?;
        let (issuer, rest) = rest.split_first_chunk()?;
        let (expires_s, mut signature) = rest.split_first_chunk()?;
        let mut id = None;
        if kind & HAS_ID != 0 {
            let (bytes, rest) = signature.split_first_chunk()?;
            id = Some(u64::from_be_bytes(*bytes));
            signature = rest;
        }
        let kinds = [ShareKind::File, ShareKind::Directory, ShareKind::Upload];
        let kind = kinds.into_iter().find(|known| *known as u8 == kind & !HAS_ID)?;
        let path = match kind {
            ShareKind::Upload => Vec::new(),
            _ => FilePath::from_url(path.strip_suffix(kind.suffix())?)
                .ok()?
                .names()
                .to_vec(),
        };
        let share = Share {
            kind,
            issuer: u64::from_be_bytes(*issuer),
            id,
            expires_s: i64::from_be_bytes(*expires_s),
            path,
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

/// Creates the 404 for a link whose file or directory is no longer there.
pub fn link_is_gone() -> ApiError {
    ErrorCode::NotFound.because("the shared file or directory has been renamed, moved or deleted")
}

impl Gateway {
    /// Returns the type and the inode of `path`, for a client with `rights` that wants to share it, or to
    /// let others upload into it.
    ///
    /// # Errors
    /// 400 for the root, `.snapshots` and a trash, 404 if the path does not exist, and 409 if it is
    /// neither a file nor a directory.
    #[quorumfs_macros::compiled_once]
    pub async fn find_shared(
        &self,
        path: &[Name],
        rights: Rights,
        is_for_uploads: bool,
    ) -> Result<(ShareKind, Shared), ApiError> {
        let is_reached = rights.top_depth(path) <= path.len();
        let path = FilePath::from_names(path.to_vec()).ok_or(PathError::Empty)?;
        let access = Caller::internal(&self.0, rights).access().await?;
        let found = locate::find_entry(&access, &path).await?;
        if found.inode.snapshot() == Some(SnapshotId::LIST) || found.inode.in_present() == InodeNumber::ROOT {
            let message = "a link cannot share all snapshots at once, or the root in a snapshot";
            return Err(ErrorCode::InvalidPath
                .because(message)
                .hint("name a file or a directory in one snapshot, such as docs/.snapshots/NAME"));
        }
        if !is_reached {
            return Err(access.denial().into());
        }
        if trash::contains(path.names().iter().map(Name::as_bytes)) {
            return Err(ErrorCode::InvalidPath
                .because("a link cannot share what is in the trash")
                .hint("move it out of the trash first"));
        }
        let inode = Some(found.inode);
        if is_for_uploads {
            if found.kind != FileKind::Directory || found.inode.is_past() {
                return Err(ErrorCode::NotADirectory
                    .because("an upload link needs a directory outside the snapshots"));
            }
            access.require(&found, WRITE | SEARCH).await?;
            return Ok((
                ShareKind::Upload,
                Shared {
                    inode,
                    readers: Vec::new(),
                },
            ));
        }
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

    /// Serves `part` of a verified link whose issuer has `rights`. `share` has the present path, which the
    /// caller has found to be in the issuer's directory.
    ///
    /// # Errors
    /// Those of a download, without details about other files or the cluster.
    #[quorumfs_macros::compiled_once]
    pub async fn serve_share(
        &self,
        share: Share,
        shared: Shared,
        rights: Rights,
        part: Part,
        below: Vec<Name>,
        head: Parts,
    ) -> Result<Response, ApiError> {
        let caller = Caller {
            service: self.0.clone(),
            progress: ClientProgress::of(&head, self.0.node.timeouts),
            rights,
            has_admin_scope: false,
        };
        let served = serve(caller, share, shared, part, below, head).await;
        let response = served.map_err(|error| match error.status {
            StatusCode::NOT_FOUND | StatusCode::CONFLICT => link_is_gone(),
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
    part: Part,
    below: Vec<Name>,
    head: Parts,
) -> Result<Response, ApiError> {
    let mut access = caller.access().await?;
    let at_path = if_visible(access.resolve(&share.path).await)?;
    let found = at_path.filter(|found| inode.is_none_or(|inode| inode == found.inode));
    let kind = match share.kind {
        ShareKind::File => FileKind::File,
        ShareKind::Directory => FileKind::Directory,
        ShareKind::Upload => return Err(FsError::NotFound.into()),
    };
    let top = found
        .filter(|found| found.kind == kind)
        .ok_or(FsError::NotFound)?;
    let mut path = share.path;
    if kind == FileKind::Directory && access.caller.rights.actor == Actor::Unchecked {
        // Neither closing the directory nor opening it may make the link deliver more.
        let like = [readers, readers_of(&access, &top).await?].concat().into();
        let granted_depth = path.len();
        access.caller.rights.actor = Actor::Guests { like, granted_depth };
    }
    let found = page::descend(&access, top, &mut path, below).await?;
    match (part, found.kind) {
        (Part::Listing, _) => page::listing(&access, &path, &found).await,
        (Part::Zip, FileKind::Directory) => {
            archive::archive_of(access, path, found, archive::Options::zip(), &is_shared).await
        }
        (Part::Download, FileKind::Directory) => {
            archive::archive_of(access, path, found, archive::Options::default(), &is_shared).await
        }
        _ => {
            let path = FilePath::from_names(path).ok_or(PathError::Empty)?;
            download::download_from(access, path, head, download::Description::Shared(found.inode)).await
        }
    }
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
