//! PROPFIND, and HTML directory indexes for browsers.
//!
//! The response is streamed while the directories are read, so memory use does not depend on its size. A read
//! error aborts the connection, because a sync client that mistook a partial listing for a complete one would
//! delete the unlisted files.

use async_stream::try_stream;
use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE};
use axum::response::{IntoResponse as _, Response};
use futures::{Stream, StreamExt as _, stream};
use quorumfs_proto::permissions::LIST;
use quorumfs_proto::{FileKind, InodeNumber, Name};

use super::properties::Propfind;
use super::resource::{Resource, is_shown, url_of};
use super::syntax::bodies::wanted_properties;
use super::syntax::headers::Depth;
use super::syntax::responses::{BEGIN, END};
use super::syntax::xml::escaped;
use super::{Call, bad_header, xml};
use crate::connections::monitored_body;
use crate::files::access::{Access, if_present, if_visible};
use crate::files::budget::{ENTRY_BYTES, Purpose};
use crate::files::entries::{Entries, STREAMED_LISTING_BYTES, StreamedPages};
use crate::files::error::ApiError;

/// The response buffer is sent once it reaches this size.
const PART_BYTES: usize = 64 << 10;

/// A directory that is being listed.
struct DirectoryCursor {
    names: Vec<Name>,
    entries: Entries,
    /// Directories of the last page that are still to be listed.
    below: Vec<(Name, InodeNumber)>,
}

impl DirectoryCursor {
    fn new(names: Vec<Name>, inode: InodeNumber) -> DirectoryCursor {
        DirectoryCursor {
            names,
            entries: Entries::of(inode),
            below: Vec::new(),
        }
    }

    fn memory_bytes(&self) -> usize {
        size_of_val(self.names.as_slice()) + self.below.len() * ENTRY_BYTES
    }

    fn path(&self, name: &Name) -> Vec<Name> {
        self.names.iter().chain([name]).cloned().collect()
    }
}

impl Call {
    pub(super) async fn propfind(self, resource: Resource, body: &[u8]) -> Result<Response, ApiError> {
        let wanted = wanted_properties(body)?;
        let depth = self
            .depth()?
            .ok_or_else(|| bad_header("Depth", "expected 0, 1 or infinity"))?;
        let found = resource.existing()?.clone();
        let propfind = Propfind::new(&self.access, wanted, &resource.names).await?;
        let mut first = BEGIN.to_string();
        propfind
            .respond(&self.access, &resource.names, &found, &mut first)
            .await?;
        if depth == Depth::Zero || found.kind != FileKind::Directory {
            return Ok(xml(StatusCode::MULTI_STATUS, first + END));
        }
        self.access.require(&found, LIST).await?;
        let top = DirectoryCursor::new(resource.names, found.inode);
        let body = self
            .start_body(responses(self.access.clone(), propfind, first, top, depth))
            .await?;
        Ok(xml(StatusCode::MULTI_STATUS, body))
    }

    /// Returns an HTML index of a directory.
    pub(super) async fn index(
        self,
        names: Vec<Name>,
        inode: InodeNumber,
        is_head: bool,
    ) -> Result<Response, ApiError> {
        let body = if is_head {
            Body::empty()
        } else {
            self.start_body(links(self.access.clone(), DirectoryCursor::new(names, inode)))
                .await?
        };
        let headers = [
            (CONTENT_TYPE, "text/html; charset=utf-8"),
            (CONTENT_SECURITY_POLICY, "sandbox"),
        ];
        Ok((headers, body).into_response())
    }

    /// Returns a body that streams `parts`. Awaits the first part, so that an early failure still gets a
    /// proper error status.
    async fn start_body(
        &self,
        parts: impl Stream<Item = Result<Bytes, ApiError>> + Send + 'static,
    ) -> Result<Body, ApiError> {
        let mut parts = Box::pin(parts);
        let first = parts.next().await.transpose()?;
        let all = stream::iter(first.map(Ok)).chain(parts);
        Ok(monitored_body(all, self.access.caller.progress.clone()))
    }
}

/// Streams the `response` elements for the entries below `top`. `out` contains the start of the document.
fn responses(
    access: Access,
    propfind: Propfind,
    mut out: String,
    top: DirectoryCursor,
    depth: Depth,
) -> impl Stream<Item = Result<Bytes, ApiError>> {
    try_stream! {
        // The wanted names outlive the body's reservation, and each response repeats them, as the first has.
        let memory = access.reserve(Purpose::Transfer, STREAMED_LISTING_BYTES.max(4 * out.len())).await?;
        let mut open = vec![top];
        while let Some(cursor) = open.last_mut() {
            if let Some((name, inode)) = cursor.below.pop() {
                let names = cursor.path(&name);
                open.push(DirectoryCursor::new(names, inode));
                continue;
            }
            // A directory that was removed concurrently, or that the client may not list, has no more
            // entries.
            let Some(page) = if_visible(cursor.entries.next_page(&StreamedPages(&access)).await)?.flatten() else {
                open.pop();
                continue;
            };
            for entry in page {
                let Some(found) = entry.attributes.filter(|found| is_shown(found.kind)) else {
                    continue;
                };
                propfind.respond(&access, &cursor.path(&entry.name), &found, &mut out).await?;
                if depth == Depth::Infinity && found.kind == FileKind::Directory {
                    cursor.below.push((entry.name, found.inode));
                }
                if out.len() >= PART_BYTES {
                    yield Bytes::from(std::mem::take(&mut out));
                }
            }
            memory.cover_traversal(STREAMED_LISTING_BYTES + open.iter().map(DirectoryCursor::memory_bytes).sum::<usize>())?;
        }
        out.push_str(END);
        yield Bytes::from(out);
    }
}

fn links(access: Access, mut cursor: DirectoryCursor) -> impl Stream<Item = Result<Bytes, ApiError>> {
    try_stream! {
        let _memory = access.reserve(Purpose::Transfer, STREAMED_LISTING_BYTES).await?;
        let title = escaped(&crate::files::locate::display_names(&cursor.names));
        let mut out = format!(
            "<!DOCTYPE html>\n<html><head><meta charset=\"utf-8\"><title>/{title}</title></head>\
             <body><h1>/{title}</h1><ul>\n"
        );
        if let Some((_, above)) = cursor.names.split_last() {
            out += &link(&url_of(above, FileKind::Directory), "..");
        }
        while let Some(entry) = if_present(cursor.entries.next(&StreamedPages(&access)).await)?.flatten() {
            if is_shown(entry.kind) {
                let slash = if entry.kind == FileKind::Directory { "/" } else { "" };
                out += &link(&url_of(&cursor.path(&entry.name), entry.kind), &format!("{}{slash}", entry.name));
            }
            if out.len() >= PART_BYTES {
                yield Bytes::from(std::mem::take(&mut out));
            }
        }
        out.push_str("</ul></body></html>\n");
        yield Bytes::from(out);
    }
}

fn link(url: &str, text: &str) -> String {
    format!("<li><a href=\"{}\">{}</a></li>\n", escaped(url), escaped(text))
}
