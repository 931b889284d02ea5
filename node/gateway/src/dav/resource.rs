//! Resolves WebDAV URLs to files.
//!
//! File names are bytes, but clients encode the same text differently: Finder writes `é` as two code points
//! (NFD), and Linux as one (NFC). So that each can open the other's files, a name that is not found is looked
//! up in the other normalization form. The stored form is then used for the rest of the request, including
//! permission and lock checks.

use axum::http::HeaderMap;
use icu_normalizer::{ComposingNormalizerBorrowed, DecomposingNormalizerBorrowed};
use quorumfs_proto::{Attributes, FileKind, InodeNumber, Name};

use super::Call;
use crate::files::access::if_exists;
use crate::files::conditional::Entry;
use crate::files::error::{ApiError, ErrorCode};
use crate::files::locate;
use crate::files::path::{decode_names, encode_path, joined};

const PREFIX: &str = "/dav";

/// Whether WebDAV exposes this file type. Symbolic links and special files are hidden.
pub(super) fn is_shown(kind: FileKind) -> bool {
    matches!(kind, FileKind::File | FileKind::Directory)
}

/// A path, with the attributes of its inode if it exists.
#[derive(Clone, Debug)]
pub(super) struct Resource {
    pub(super) names: Vec<Name>,
    pub(super) found: Option<Attributes>,
}

impl Resource {
    /// Returns the attributes. Fails with 404 if the resource is missing or hidden.
    pub(super) fn existing(&self) -> Result<&Attributes, ApiError> {
        let found = self.found.as_ref().filter(|found| is_shown(found.kind));
        found.ok_or_else(|| self.not_found())
    }

    /// Like [`Resource::existing`], for a request that changes only the name.
    pub(super) fn of_any_kind(&self) -> Result<&Attributes, ApiError> {
        self.found.as_ref().ok_or_else(|| self.not_found())
    }

    pub(super) fn not_found(&self) -> ApiError {
        let message = format!("'{}' does not exist", locate::display_names(&self.names));
        ErrorCode::NotFound.because(message)
    }
}

impl Call {
    /// Resolves a path. Fails with 403 if it is outside the client's permitted directory.
    pub(super) async fn resource(&self, names: Vec<Name>) -> Result<Resource, ApiError> {
        let resource = match if_exists(self.access.resolve(&names).await)? {
            None => self.resolve_normalized(names).await?,
            found => Resource { names, found },
        };
        if resource.names.starts_with(&self.access.caller.rights.home) {
            Ok(resource)
        } else {
            let message = format!(
                "the token does not grant access to '{}'",
                locate::display_names(&resource.names)
            );
            Err(ErrorCode::NotPermitted.because(message))
        }
    }

    /// Resolves a path component by component, trying each normalization form.
    async fn resolve_normalized(&self, names: Vec<Name>) -> Result<Resource, ApiError> {
        let mut resource = Resource { names, found: None };
        if resource.names.iter().all(|name| name.as_bytes().is_ascii()) {
            return Ok(resource);
        }
        let mut directory = InodeNumber::ROOT;
        for (depth, name) in resource.names.iter_mut().enumerate() {
            for form in forms(name) {
                resource.found = if_exists(self.access.lookup(Some(depth), directory, &form).await)?;
                if resource.found.is_some() {
                    *name = form;
                    break;
                }
            }
            let Some(found) = &resource.found else { break };
            directory = found.inode;
        }
        Ok(resource)
    }

    /// Returns a resource's directory entry and its parent's attributes. Fails with 403 for the root, and
    /// with 409 if the parent is missing or is not a directory.
    pub(super) async fn entry(&self, resource: &Resource) -> Result<(Entry, Attributes), ApiError> {
        let Some((_, parents)) = resource.names.split_last() else {
            return Err(
                ErrorCode::Root.because("the root directory cannot be created, moved, replaced or deleted")
            );
        };
        if resource.found.is_none() {
            self.access.require_home(parents.len())?;
        }
        let parent = self
            .access
            .find_directory(parents)
            .await?
            .ok_or_else(|| locate::no_directory(parents))?;
        let entry = Entry {
            path: resource.names.clone(),
            parent: parent.inode,
            found: resource.found.clone(),
        };
        Ok((entry, parent))
    }
}

/// Returns `name`, followed by its NFC and NFD forms where they differ from it.
fn forms(name: &Name) -> Vec<Name> {
    let mut forms = vec![name.clone()];
    if let Ok(text) = std::str::from_utf8(name.as_bytes()) {
        let composed = ComposingNormalizerBorrowed::new_nfc().normalize(text);
        let decomposed = DecomposingNormalizerBorrowed::new_nfd().normalize(text);
        for form in [composed, decomposed] {
            // Normalization may make the name exceed the length limit.
            let form = Name::new(form.into_owned()).ok();
            forms.extend(form.filter(|form| !forms.contains(form)));
        }
    }
    forms
}

/// Whether `other` equals `one` or one of its normalized forms.
pub fn is_same_name(one: &Name, other: &Name) -> bool {
    one == other || !one.as_bytes().is_ascii() && forms(one).contains(other)
}

/// Returns the path in the `Destination` header, if present. The host is ignored, because a node behind a
/// proxy does not know its public name.
///
/// # Errors
/// 400 if the header is not UTF-8, has a query or fragment, or is not a valid path under `/dav/`.
pub fn destination(headers: &HeaderMap) -> Result<Option<Vec<Name>>, ApiError> {
    super::text_header(headers, "Destination")?
        .map(names_in)
        .transpose()
}

/// Returns the path components of an absolute URL or URL path under `/dav/`.
pub(super) fn names_in(url: &str) -> Result<Vec<Name>, ApiError> {
    let after_scheme = url
        .split_once("://")
        .map(|(_, rest)| rest)
        .or(url.strip_prefix("//"));
    let path = match after_scheme {
        Some(rest) => rest.find('/').map_or("", |at| &rest[at..]),
        None => url,
    };
    let below = path
        .strip_prefix(PREFIX)
        .filter(|below| below.is_empty() || below.starts_with('/'));
    let Some(below) = below.filter(|below| !below.contains(['?', '#'])) else {
        return Err(ErrorCode::InvalidDestination
            .because(format!("'{url}' is not a path below {PREFIX}/ of this server")));
    };
    decode_names(below.strip_prefix('/').unwrap_or(below))
}

/// Returns the URL of a path, with a trailing slash for a directory.
pub(super) fn url_of(names: &[Name], kind: FileKind) -> String {
    let slash = match kind {
        FileKind::Directory if !names.is_empty() => "/",
        _ => "",
    };
    format!("{PREFIX}/{}{slash}", encode_path(&joined(names)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> Name {
        Name::new(text.as_bytes().to_vec()).unwrap()
    }

    #[test]
    fn a_destination_is_decoded_once_and_below_the_prefix() {
        let names = |url| names_in(url).ok().map(|names| locate::display_names(&names));
        assert_eq!(names("https://host:1/dav/a%20b/c/"), Some("a b/c".to_string()));
        assert_eq!(names("/dav/a%2520"), Some("a%20".to_string()));
        assert_eq!(names("/dav"), Some(String::new()));
        assert_eq!(names("http://x/dav/a\\..\\b"), Some("a\\..\\b".to_string()));
        for refused in [
            "/davx/a",
            "/upload/a",
            "/",
            "",
            "//dav/a",
            "/dav//a",
            "/dav/a/../b",
            "/dav/%2e%2e/b",
            "/dav/a?b",
            "http://dav",
        ] {
            assert_eq!(names(refused), None, "{refused}");
        }
    }

    #[test]
    fn a_name_is_the_same_in_both_normal_forms() {
        let composed = name("caf\u{e9}");
        let decomposed = name("cafe\u{301}");
        assert!(is_same_name(&composed, &decomposed) && is_same_name(&decomposed, &composed));
        assert!(!is_same_name(&composed, &name("cafe")));
        assert_eq!(forms(&name("plain")).len(), 1);
        assert_eq!(forms(&Name::new(b"\xff".to_vec()).unwrap()).len(), 1);
    }
}
