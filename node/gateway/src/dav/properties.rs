//! WebDAV properties: live ones, which are derived from the inode, and dead ones, which clients set with
//! PROPPATCH.
//!
//! A dead property is stored in the extended attribute `user.webdav:{namespace}name`, whose value is the XML
//! element that the client sent. It is therefore copied, moved and removed with its file, and is visible
//! through a mount. Setting a modification or access time property changes the inode's timestamp, and setting
//! `mode` its permissions.

use std::collections::{BTreeSet, HashSet};

use crate::rest::upload::parse_mode;
use axum::http::StatusCode;
use axum::response::Response;
use bytes::Bytes;
use quorumfs_api::files::PROPERTY_NAMESPACE;
use quorumfs_api::time::rfc3339;
use quorumfs_proto::command::{AttributeChanges, SetTime, Target, XattrMode};
use quorumfs_proto::path_lock::PathUse;
use quorumfs_proto::{Attributes, FileKind, FsError, Name, Operation, Query, XattrName};

use super::locks::KnownLocks;
use super::resource::{Resource, url_of};
use super::syntax::bodies::{PropertyChange, WantedProperties, property_changes};
use super::syntax::responses::{BEGIN, END, Properties};
use super::syntax::xml::{DAV, XmlName, escaped, stored_element};
use super::{Call, xml};
use crate::files::access::{ATTEMPTS_MAX, Access, changed_each_time, fs_result, if_present, is_outdated};
use crate::files::conditional::etag;
use crate::files::error::{ApiError, CallError};
use crate::files::teams::after_chmod;
use crate::files::times;

const MICROSOFT: &str = "urn:schemas-microsoft-com:";
const XATTR_PREFIX: &str = "user.webdav:{";
const SUPPORTED_LOCKS: &str = "<D:lockentry><D:lockscope><D:exclusive/></D:lockscope><D:locktype><D:write/></D:locktype></D:lockentry><D:lockentry><D:lockscope><D:shared/></D:lockscope><D:locktype><D:write/></D:locktype></D:lockentry>";
/// The live properties that `allprop` returns.
const ALWAYS: [&str; 9] = [
    "resourcetype",
    "displayname",
    "getcontentlength",
    "getcontenttype",
    "getetag",
    "getlastmodified",
    "creationdate",
    "lockdiscovery",
    "supportedlock",
];
/// The quota properties of a directory, which are returned only when requested by name (RFC 4331).
const SPACE: [&str; 2] = ["quota-available-bytes", "quota-used-bytes"];

/// The properties that a PROPFIND requests, and the locks needed to report them.
#[derive(Clone, Debug)]
pub(super) struct Propfind {
    wanted: WantedProperties,
    locks: KnownLocks,
}

impl Propfind {
    pub(super) async fn new(
        access: &Access,
        wanted: WantedProperties,
        path: &[Name],
    ) -> Result<Propfind, ApiError> {
        let locks = match &wanted {
            WantedProperties::Names => KnownLocks::default(),
            WantedProperties::These(names) if !names.iter().any(|name| name.is_dav("lockdiscovery")) => {
                KnownLocks::default()
            }
            _ => KnownLocks::of(access, path).await?,
        };
        Ok(Propfind { wanted, locks })
    }

    /// Appends the `response` element for one file to `out`.
    pub(super) async fn respond(
        &self,
        access: &Access,
        names: &[Name],
        found: &Attributes,
        out: &mut String,
    ) -> Result<(), CallError> {
        let mut properties = Properties::default();
        let url = url_of(names, found.kind);
        let always = || ALWAYS.iter().map(|local| XmlName::dav(local));
        match &self.wanted {
            WantedProperties::All(more) => {
                for name in always().chain(more.iter().cloned()) {
                    if let Some(content) = self.live(access, &name, names, found).await? {
                        properties.add(200, &name, &content);
                    }
                }
                for (_, element) in client_properties(access, found).await? {
                    properties.add_element(200, &element);
                }
            }
            WantedProperties::Names => {
                for name in always() {
                    if self.live(access, &name, names, found).await?.is_some() {
                        properties.add(200, &name, "");
                    }
                }
                for (name, _) in client_properties(access, found).await? {
                    properties.add(200, &name, "");
                }
            }
            WantedProperties::These(wanted) => {
                let mut others = None;
                let mut seen = HashSet::new();
                for name in wanted.iter().filter(|name| seen.insert(*name)) {
                    if let Some(content) = self.live(access, name, names, found).await? {
                        properties.add(200, name, &content);
                        continue;
                    }
                    if others.is_none() {
                        others = Some(client_properties(access, found).await?);
                    }
                    match others.iter().flatten().find(|(known, _)| known == name) {
                        Some((_, element)) => properties.add_element(200, element),
                        None => properties.add(404, name, ""),
                    }
                }
            }
        }
        properties.push_response(out, &url);
        Ok(())
    }

    /// Returns the value of a live property as XML, or `None` if the file has no such property.
    async fn live(
        &self,
        access: &Access,
        name: &XmlName,
        names: &[Name],
        found: &Attributes,
    ) -> Result<Option<String>, CallError> {
        let is_directory = found.kind == FileKind::Directory;
        if name.namespace == MICROSOFT {
            return Ok(match name.local.as_str() {
                "Win32LastModifiedTime" => times::http_date(found.mtime),
                "Win32LastAccessTime" => times::http_date(found.atime),
                _ => None,
            });
        }
        if name.namespace != DAV {
            return Ok(None);
        }
        let shown = || names.last().map(Name::to_string).unwrap_or_default();
        Ok(match name.local.as_str() {
            "resourcetype" if is_directory => Some("<D:collection/>".to_string()),
            "resourcetype" => Some(String::new()),
            "displayname" => Some(escaped(&shown())),
            "getcontentlength" if !is_directory => Some(found.size.to_string()),
            "getcontenttype" if is_directory => Some("httpd/unix-directory".to_string()),
            "getcontenttype" => {
                let media_type = mime_guess::from_path(shown()).first_or_octet_stream();
                Some(escaped(media_type.as_ref()))
            }
            "getetag" => Some(escaped(&etag(found))),
            "getlastmodified" => times::http_date(found.mtime),
            "creationdate" => times::http_date(found.birth_time).map(|_| {
                let text = rfc3339(found.birth_time);
                // Whole seconds, which all clients understand.
                format!("{}Z", text.split('.').next().unwrap_or_default())
            }),
            "lockdiscovery" => Some(self.locks.describe(names)),
            "supportedlock" => Some(SUPPORTED_LOCKS.to_string()),
            local if is_directory && SPACE.contains(&local) => {
                let space = access.free_space(found.inode).await?;
                let bytes = match local {
                    "quota-available-bytes" => space.available_bytes,
                    _ => space.capacity_bytes.saturating_sub(space.free_bytes),
                };
                Some(bytes.to_string())
            }
            _ => None,
        })
    }
}

/// Returns a file's dead properties as XML elements.
async fn client_properties(access: &Access, found: &Attributes) -> Result<Vec<(XmlName, String)>, CallError> {
    let all = if_present(access.xattrs(found).await)?.unwrap_or_default();
    let property = |(name, value): (XattrName, Bytes)| {
        // An application can set any extended attribute through a mount, and must not be able to forge a live
        // property.
        let name = property_name(&name).filter(|name| !is_live(name))?;
        let element = stored_element(&name, std::str::from_utf8(&value).ok()?)?;
        Some((name, element))
    };
    Ok(all.into_iter().filter_map(property).collect())
}

fn is_live(name: &XmlName) -> bool {
    ALWAYS.iter().chain(&SPACE).any(|local| name.is_dav(local))
}

/// Returns the name of the property that an extended attribute stores, if any.
fn property_name(name: &XattrName) -> Option<XmlName> {
    let text = std::str::from_utf8(name.as_bytes())
        .ok()?
        .strip_prefix(XATTR_PREFIX)?;
    // Split at the last brace: a namespace may contain one, but an element name cannot.
    let (namespace, local) = text.rsplit_once('}')?;
    Some(XmlName::new(namespace, local))
}

/// Returns the extended attribute that stores a property; `None` if the name is too long.
fn xattr_name(name: &XmlName) -> Option<XattrName> {
    let text = format!("{XATTR_PREFIX}{}}}{}", name.namespace, name.local);
    XattrName::new(text.into_bytes()).ok()
}

/// Returns the operation that makes a change to `found`, or the HTTP status with which the change is
/// rejected.
fn operation_for(change: &PropertyChange, found: &Attributes) -> Result<Operation, u16> {
    let (name, inode) = (&change.name, Target::Inode(found.inode));
    if *name == XmlName::new(PROPERTY_NAMESPACE, "mode") {
        let mode = change.value.as_ref().and_then(|value| parse_mode(&value.text));
        // A directory keeps its setgid and sticky bits, but a file must not run as its owner for more users.
        let kept = if found.kind == FileKind::Directory {
            found.mode & 0o7000
        } else {
            0
        };
        let changes = AttributeChanges {
            mode: Some(mode.ok_or(409u16)? & 0o777 | kept),
            ..AttributeChanges::default()
        };
        return Ok(Operation::SetAttributes { inode, changes });
    }
    let is_mtime = name.is_dav("getlastmodified")
        || name.is_dav("lastmodified")
        || *name == XmlName::new(MICROSOFT, "Win32LastModifiedTime");
    let is_atime = *name == XmlName::new(MICROSOFT, "Win32LastAccessTime");
    if is_mtime || is_atime {
        let time = change
            .value
            .as_ref()
            .and_then(|value| times::parse_property(&value.text));
        let time = SetTime::At(time.ok_or(409u16)?);
        let changes = AttributeChanges {
            mtime: is_mtime.then_some(time),
            atime: is_atime.then_some(time),
            ..AttributeChanges::default()
        };
        return Ok(Operation::SetAttributes { inode, changes });
    }
    if is_live(name) {
        return Err(403);
    }
    let name = xattr_name(name).ok_or(507u16)?;
    Ok(match &change.value {
        Some(value) => Operation::SetXattr {
            inode,
            name,
            value: value.element.clone().into(),
            mode: XattrMode::Set,
        },
        None => Operation::RemoveXattr { inode, name },
    })
}

impl Call {
    /// Applies all property changes in the body atomically.
    pub(super) async fn proppatch(self, mut resource: Resource, body: &[u8]) -> Result<Response, ApiError> {
        let changes = property_changes(body)?;
        let mut refusals = Vec::new();
        for change in &changes {
            refusals.push(match operation_for(change, resource.existing()?) {
                // Windows sets the times after each save, and tolerates only this form of a refusal.
                Ok(operation) => {
                    matches!(self.access.decide(&[operation]).await, Err(CallError::Denied(_))).then_some(403)
                }
                Err(status) => Some(status),
            });
        }
        let is_refused = refusals.iter().any(Option::is_some);
        let mut response = Properties::default();
        let mut seen = HashSet::new();
        for (change, refusal) in changes
            .iter()
            .zip(refusals)
            .filter(|(change, _)| seen.insert(&change.name))
        {
            let others = if is_refused { 424 } else { 200 };
            response.add(refusal.unwrap_or(others), &change.name, "");
        }
        if !is_refused {
            self.change_properties(&mut resource, &changes).await?;
        }
        let found = resource.existing()?;
        let mut out = BEGIN.to_string();
        response.push_response(&mut out, &url_of(&resource.names, found.kind));
        Ok(xml(StatusCode::MULTI_STATUS, out + END))
    }

    async fn change_properties(
        &self,
        resource: &mut Resource,
        changes: &[PropertyChange],
    ) -> Result<(), ApiError> {
        for _ in 0..ATTEMPTS_MAX {
            let found = resource.existing()?.clone();
            let guard = self.guard(resource).await?;
            let mut operations = if resource.names.is_empty() {
                // The root cannot be replaced, and has no directory entry to check.
                Vec::new()
            } else {
                let (entry, _) = self.entry(resource).await?;
                guard.requirements(&entry, PathUse::Changes)?
            };
            let mut known = BTreeSet::new();
            if found.xattr_count > 0 {
                known.extend(self.access.query(Query::xattr_names(found.inode)).await?);
            }
            let mut new_mode = None;
            for operation in changes.iter().flat_map(|change| operation_for(change, &found)) {
                match &operation {
                    Operation::SetAttributes { changes, .. } => new_mode = changes.mode.or(new_mode),
                    Operation::SetXattr { name, .. } => {
                        known.insert(name.clone());
                    }
                    // Removing a property that does not exist succeeds without an operation.
                    Operation::RemoveXattr { name, .. } if !known.remove(name) => continue,
                    _ => {}
                }
                operations.push(operation);
            }
            if let Some(mode) = new_mode {
                operations.extend(after_chmod(&self.access, &resource.names, &found, mode).await?);
            }
            if operations.is_empty() {
                return Ok(());
            }
            match fs_result(self.access.apply(operations).await)? {
                Ok(_) => return Ok(()),
                Err(other) if is_outdated(other) || other == FsError::NoAttribute => {
                    *resource = self.resource(std::mem::take(&mut resource.names)).await?;
                }
                Err(other) => return Err(other.into()),
            }
        }
        Err(changed_each_time())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_property_is_found_again_by_its_attribute() {
        for name in [
            XmlName::new("http://x/{a}", "b"),
            XmlName::new("", "é"),
            XmlName::dav("other"),
        ] {
            assert_eq!(property_name(&xattr_name(&name).unwrap()), Some(name));
        }
        assert_eq!(xattr_name(&XmlName::new(&"x".repeat(300), "a")), None);
        let other = XattrName::new(&b"user.comment"[..]).unwrap();
        assert_eq!(property_name(&other), None);
    }
}
