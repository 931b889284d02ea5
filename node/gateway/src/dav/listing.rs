//! PROPFIND, and HTML directory indexes for browsers.
//!
//! The response is streamed while the directories are read, so memory use does not depend on its size. A read error aborts the
//! connection, because a sync client that mistook a partial listing for a complete one would delete the unlisted files.

use std::pin::Pin;

use async_stream::try_stream;
use axum::body::{Body, Bytes};
use axum::http::StatusCode;
use axum::http::header::{CONTENT_SECURITY_POLICY, CONTENT_TYPE, HeaderValue};
use axum::response::{IntoResponse as _, Response};
use futures::{Stream, StreamExt as _, stream};
use quorumfs_proto::query::DirectoryEntry;
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use super::properties::Propfind;
use super::resource::{Resource, is_shown, url_of};
use super::syntax::bodies::wanted_properties;
use super::syntax::headers::Depth;
use super::syntax::responses::{BEGIN, END};
use super::syntax::xml::push_text;
use super::{Call, bad_header, bad_xml, xml};
use crate::connections::monitored_body;
use crate::files::access::{Access, if_present};
use crate::files::entries::Entries;
use crate::files::error::{ApiError, CallError};
use crate::files::limiter::RequestPermit;

/// The response buffer is sent once it reaches this size.
const PART_BYTES: usize = 64 << 10;

type Parts = Pin<Box<dyn Stream<Item = Result<Bytes, CallError>> + Send>>;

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

    /// Returns the next page; an empty one at the end, or if the directory was removed concurrently.
    async fn next_page(&mut self, access: &Access) -> Result<Vec<DirectoryEntry>, CallError> {
        Ok(if_present(self.entries.next_page(access).await)?.unwrap_or_default())
    }

    fn path(&self, name: &Name) -> Vec<Name> {
        self.names.iter().chain([name]).cloned().collect()
    }
}

impl Call {
    pub(super) async fn propfind(self, resource: Resource, body: &[u8]) -> Result<Response, ApiError> {
        let wanted = wanted_properties(body).map_err(|error| bad_xml(&error))?;
        let depth = self.header("depth")?.map_or(Some(Depth::Infinity), Depth::parse);
        let depth = depth.ok_or_else(|| bad_header("Depth", "expected 0, 1 or infinity"))?;
        let found = resource.existing()?.clone();
        let propfind = Propfind::new(&self.access, wanted, &resource.names).await?;
        let mut first = BEGIN.to_string();
        propfind
            .respond(&self.access, &resource.names, &found, &mut first)
            .await?;
        if depth == Depth::Zero || found.kind != FileKind::Directory {
            first.push_str(END);
            return Ok(xml(StatusCode::MULTI_STATUS, Body::from(first)));
        }
        let permit = self.service.permit(&self.service.lists, &self.progress).await?;
        let access = self.access.clone();
        let parts = responses(
            access,
            permit,
            propfind,
            first,
            DirectoryCursor::new(resource.names, found.inode),
            depth,
        );
        let body = self.start_body(Box::pin(parts)).await?;
        Ok(xml(StatusCode::MULTI_STATUS, body))
    }

    /// Returns an HTML index of a directory.
    pub(super) async fn index(
        self,
        names: Vec<Name>,
        found: Attributes,
        is_head: bool,
    ) -> Result<Response, ApiError> {
        let body = if is_head {
            Body::empty()
        } else {
            let permit = self.service.permit(&self.service.lists, &self.progress).await?;
            let links = links(
                self.access.clone(),
                permit,
                DirectoryCursor::new(names, found.inode),
            );
            self.start_body(Box::pin(links)).await?
        };
        let headers = [
            (CONTENT_TYPE, HeaderValue::from_static("text/html; charset=utf-8")),
            (CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox")),
        ];
        Ok((StatusCode::OK, headers, body).into_response())
    }

    /// Returns a body that streams `parts`. Awaits the first part, so that an early failure still gets a proper error status.
    async fn start_body(&self, mut parts: Parts) -> Result<Body, ApiError> {
        let first = parts.next().await.transpose()?;
        let all = stream::iter(first.map(Ok)).chain(parts);
        Ok(monitored_body(all, self.progress.clone()))
    }
}

/// Streams the `response` elements for the entries below `top`. `out` contains the start of the document.
fn responses(
    access: Access,
    permit: RequestPermit,
    propfind: Propfind,
    mut out: String,
    top: DirectoryCursor,
    depth: Depth,
) -> impl Stream<Item = Result<Bytes, CallError>> + Send {
    try_stream! {
        let _permit = permit;
        let mut open = vec![top];
        while let Some(cursor) = open.last_mut() {
            if let Some((name, inode)) = cursor.below.pop() {
                let names = cursor.path(&name);
                open.push(DirectoryCursor::new(names, inode));
                continue;
            }
            if cursor.entries.is_finished() {
                open.pop();
                continue;
            }
            let page = cursor.next_page(&access).await?;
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
        }
        out.push_str(END);
        yield Bytes::from(out);
    }
}

fn links(
    access: Access,
    permit: RequestPermit,
    mut cursor: DirectoryCursor,
) -> impl Stream<Item = Result<Bytes, CallError>> + Send {
    try_stream! {
        let _permit = permit;
        let title = crate::files::locate::display_names(&cursor.names);
        let mut out = String::from("<!DOCTYPE html>\n<html><head><meta charset=\"utf-8\"><title>/");
        push_text(&mut out, &title);
        out.push_str("</title></head><body><h1>/");
        push_text(&mut out, &title);
        out.push_str("</h1><ul>\n");
        if let Some((_, above)) = cursor.names.split_last() {
            push_link(&mut out, &url_of(above, FileKind::Directory), "..");
        }
        while !cursor.entries.is_finished() {
            for entry in cursor.next_page(&access).await? {
                if !is_shown(entry.kind) {
                    continue;
                }
                let slash = if entry.kind == FileKind::Directory { "/" } else { "" };
                let shown = format!("{}{slash}", String::from_utf8_lossy(entry.name.as_bytes()));
                push_link(&mut out, &url_of(&cursor.path(&entry.name), entry.kind), &shown);
                if out.len() >= PART_BYTES {
                    yield Bytes::from(std::mem::take(&mut out));
                }
            }
        }
        out.push_str("</ul></body></html>\n");
        yield Bytes::from(out);
    }
}

fn push_link(out: &mut String, url: &str, text: &str) {
    out.push_str("<li><a href=\"");
    push_text(out, url);
    out.push_str("\">");
    push_text(out, text);
    out.push_str("</a></li>\n");
}
