//! Paths, queries, share links, `Destination` and `Range`: an accepted path cannot leave its directory, and a
//! range lies within its file.

use axum::http::{HeaderMap, HeaderValue, Uri};
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use quorumfs_node_gateway::dav::{destination, is_same_name};
use quorumfs_node_gateway::files::names_of;
use quorumfs_node_gateway::rest::list::listed_directory;
use quorumfs_node_gateway::rest::share::Share;
use quorumfs_proto::Name;

#[path = "../../../node/gateway/src/files/range.rs"]
mod range;

/// Checks one input.
pub fn check(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    if let Ok(uri) = Uri::try_from(input)
        && let Ok(names) = names_of(&uri)
    {
        assert_plain(&names);
        let encoded = Vec::from_iter(
            names
                .iter()
                .map(|name| percent_encode(name.as_bytes(), NON_ALPHANUMERIC).to_string()),
        );
        let again = format!("/dav/{}", encoded.join("/")).parse().expect("a URL");
        assert_eq!(names_of(&again).ok(), Some(names));
    }
    assert_plain(&listed_directory(&text).unwrap_or_default());
    if let Ok(value) = HeaderValue::from_bytes(input) {
        let mut headers = HeaderMap::new();
        headers.insert("destination", value);
        assert_plain(&destination(&headers).ok().flatten().unwrap_or_default());
    }
    if let Some((share, signature)) = Share::parse(&text) {
        assert_plain(&share.path);
        assert_eq!(Share::parse(&share.link(&signature)), Some((share, signature)));
    }
    for size in [0, 1, 1000, u64::MAX] {
        if let range::Selected::Part { start, end } = range::select(&text, size) {
            assert!(start < end && end <= size);
        }
    }
}

fn assert_plain(names: &[Name]) {
    for name in names {
        let bytes = name.as_bytes();
        assert!(!matches!(bytes, b"" | b"." | b"..") && bytes.len() <= 255);
        assert!(!bytes.contains(&b'/') && !bytes.contains(&0));
    }
    if let [first, .., last] = names {
        is_same_name(first, last);
    }
}

/// Returns valid inputs.
pub fn seeds() -> Vec<Vec<u8>> {
    crate::texts(&[
        "/download/%C3%A9/a%20b/..c/%FF/e%CC%81?x=1",
        "https://host:8081/dav/a/%2Eb/",
        "prefix=a/b&limit=10&after=a/c&recursive=false&kind=file,symlink",
        "dir=a+b&sort=-size&offset=3&ignore_case=true&glob=**/{a,b}[!c-d]?\\*",
        "AQAAAAAAAAADAAAAAAAAAATopFFMiruyvfLwfgwFMglQ/a%20b/c.tar",
        "bytes=10-999",
        "bytes=-18446744073709551615",
    ])
}
