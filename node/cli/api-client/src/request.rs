//! Builds the URLs of requests. No other module of the command writes one.

use anyhow::ensure;
use itertools::Itertools as _;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, percent_encode};
use quorumfs_api::endpoints::{Argument, Encoded, Route};

/// The bytes to percent-encode in a path: all except slashes and the unreserved characters of RFC 3986,
/// section 2.3.
const PATH: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~')
    .remove(b'/');

/// Percent-encodes a filesystem path for a URL, without leading slashes.
pub fn encoded(path: impl AsRef<[u8]>) -> String {
    percent_encode(path.as_ref(), PATH)
        .to_string()
        .trim_start_matches('/')
        .to_string()
}

/// Returns the path and the query of a request's URL.
pub(crate) fn target_of(request: &Encoded) -> anyhow::Result<String> {
    let Encoded { route, arguments, .. } = request;
    let mut segments = route.path.split('/').map(|segment| fill(segment, arguments));
    let path = without_dots(segments.join("/"))?;
    let query = arguments
        .iter()
        .filter(|argument| !route.has_in_path(argument.name))
        .map(|argument| format!("{}={}", argument.name, encoded(&argument.value)))
        .join("&");
    Ok(if query.is_empty() {
        path
    } else {
        format!("{path}?{query}")
    })
}

/// Returns a segment of a route's path, or the argument that it stands for.
fn fill(segment: &str, arguments: &[Argument]) -> String {
    match arguments
        .iter()
        .find(|argument| Route::is_placeholder(segment, argument.name))
    {
        Some(argument) if segment.starts_with("{*") => encoded(&argument.value),
        // A slash in a name would select another endpoint.
        Some(argument) => encoded(&argument.value).replace('/', "%2F"),
        None => segment.to_string(),
    }
}

/// Returns the path of the WebDAV URL of a file or directory.
pub(crate) fn webdav_target(path: &[u8]) -> anyhow::Result<String> {
    without_dots(format!("/dav/{}", encoded(path)))
}

/// Rejects `..`, which the HTTP library would resolve, sending the request to a different file or endpoint.
fn without_dots(path: String) -> anyhow::Result<String> {
    ensure!(
        !path.split('/').any(|name| name == ".."),
        "a path in the cluster begins at its root and must not contain `..`"
    );
    Ok(path)
}

#[cfg(test)]
mod tests {
    use quorumfs_api::endpoints::{Download, GetStatus, JoinGroup, ListFiles, RemoveUser, Request};

    use super::*;

    fn target(request: impl Request) -> String {
        target_of(&request.encode().unwrap()).unwrap_or_else(|error| error.to_string())
    }

    #[test]
    fn arguments_fill_the_path_and_the_query() {
        assert_eq!(target(GetStatus), "/status");
        assert_eq!(
            target(Download { path: b"/a b/\xff?/" }),
            "/download/a%20b/%FF%3F/"
        );
        assert_eq!(
            target(RemoveUser {
                name: "anna",
                links_to: None,
                files_to: None,
            }),
            "/users/anna"
        );
        assert_eq!(
            target(RemoveUser {
                name: "anna",
                links_to: Some("b&c=d+e"),
                files_to: None,
            }),
            "/users/anna?links_to=b%26c%3Dd%2Be"
        );
        let root = ListFiles {
            dir: Some(b""),
            limit: Some(1),
            ..ListFiles::default()
        };
        assert_eq!(target(root), "/files?limit=1&dir=");
    }

    #[test]
    fn no_argument_selects_another_endpoint() {
        assert_eq!(
            target(JoinGroup {
                name: "a/b",
                user: "c#"
            }),
            "/groups/a%2Fb/members/c%23"
        );
        assert!(
            target(JoinGroup {
                name: "a",
                user: ".."
            })
            .contains("must not contain")
        );
        assert!(
            target(Download {
                path: b"a/../../tokens"
            })
            .contains("must not contain")
        );
    }
}
