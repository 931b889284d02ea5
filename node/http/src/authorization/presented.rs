//! Reads the passwords and cookies that a request presents. Performs no I/O.
//!
//! Invariant: no foreign byte in a header hides a credential. The `headers` crate drops a whole header that
//! is not ASCII or UTF-8.

use axum::http::HeaderMap;
use axum::http::header::{AUTHORIZATION, COOKIE};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;

/// What Windows-1252 has from 0x80 on, where ISO 8859-1 has control characters.
const WINDOWS_CHARACTERS: &str = "€\u{81}‚ƒ„…†‡ˆ‰Š‹Œ\u{8d}Ž\u{8f}\u{90}‘’“”•–—˜™š›œ\u{9d}žŸ";

/// The content of `Authorization: Basic`.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Basic {
    pub(crate) name: String,
    pub(crate) password: String,
}

impl Basic {
    /// Reads the header as UTF-8, and otherwise as ISO 8859-1 (RFC 7617, appendix B.2).
    pub(crate) fn of(headers: &HeaderMap) -> Option<Basic> {
        let (scheme, encoded) = headers.get(AUTHORIZATION)?.to_str().ok()?.split_once(' ')?;
        if !scheme.eq_ignore_ascii_case("basic") {
            return None;
        }
        let bytes = STANDARD_NO_PAD
            .decode(encoded.trim().trim_end_matches('='))
            .ok()?;
        let text = String::from_utf8(bytes).unwrap_or_else(|error| from_latin_1(error.as_bytes()));
        let (name, password) = text.split_once(':')?;
        Some(Basic {
            name: name.into(),
            password: password.into(),
        })
    }
}

/// Decodes ISO 8859-1, with the characters that Windows adds to it.
pub(super) fn from_latin_1(bytes: &[u8]) -> String {
    let characters = bytes.iter().map(|&byte| {
        let index = byte.checked_sub(0x80);
        let added = index.and_then(|index| WINDOWS_CHARACTERS.chars().nth(index.into()));
        added.unwrap_or(byte.into())
    });
    characters.collect()
}

/// Returns the values of the cookies called `name`. There are several if a parent domain has one too.
pub(crate) fn cookies<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let lists = headers.get_all(COOKIE).iter();
    lists
        .flat_map(|list| list.as_bytes().split(|byte| *byte == b';'))
        .filter_map(|pair| str::from_utf8(pair).ok()?.split_once('='))
        .filter(move |(found, _)| found.trim() == name)
        .map(|(_, value)| value.trim())
}

#[cfg(test)]
mod tests {
    use axum::http::HeaderValue;
    use base64::engine::general_purpose::STANDARD;

    use super::*;

    #[test]
    fn passwords_are_read_in_both_encodings() {
        for (sent, password) in [
            ("anna:Grüne §7".as_bytes(), Some("Grüne §7")),
            (b"anna:Gr\xfcne \xa77", Some("Grüne §7")),
            (b"anna:\x80\x9f\xa0\xff", Some("€Ÿ\u{a0}ÿ")),
            (b"anna:a:b", Some("a:b")),
            (b"anna", None),
        ] {
            let header = format!("bASIC  {}", STANDARD.encode(sent));
            let headers = HeaderMap::from_iter([(AUTHORIZATION, header.parse().unwrap())]);
            let found = Basic::of(&headers).map(|basic| basic.password);
            assert_eq!(found.as_deref(), password);
        }
    }

    #[test]
    fn cookies_are_found_among_any_others() {
        let lists: [&[u8]; 3] = [
            b"city=K\xf6ln; screen=27\"; own=1; flag; not_own=2",
            "city=Köln;own=3".as_bytes(),
            b"own",
        ];
        let headers =
            HeaderMap::from_iter(lists.map(|list| (COOKIE, HeaderValue::from_bytes(list).unwrap())));
        assert_eq!(cookies(&headers, "own").collect::<Vec<_>>(), ["1", "3"]);
    }
}
