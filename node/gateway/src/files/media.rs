//! Prepares the headers of stored files for browsers, and keeps such files from running scripts in a node's
//! origin, where the dashboard's cookie is valid.
//!
//! Invariant: a response is sandboxed unless its type is known to be inert. The uploader chooses that type.

use axum::http::header::{CONTENT_ENCODING, CONTENT_SECURITY_POLICY, CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use axum::http::{HeaderMap, HeaderValue};

/// Adds the headers that make a response safe to open in a browser, given its final `Content-Type`.
pub(crate) fn confine(headers: &mut HeaderMap) {
    headers.insert(X_CONTENT_TYPE_OPTIONS, HeaderValue::from_static("nosniff"));
    // Browsers use the last of several headers.
    let media_type = headers.get_all(CONTENT_TYPE).iter().next_back();
    let media_type = media_type.and_then(|value| value.to_str().ok());
    // Chromium plays no sound or film, and shows no PDF, in a sandboxed tab.
    if media_type.is_some_and(is_inert) {
        headers.remove(CONTENT_SECURITY_POLICY);
    } else {
        headers.insert(CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
    }
}

/// Declares a text type as UTF-8 unless it names a character set. Browsers would assume a legacy one.
pub(crate) fn with_charset(media_type: &str) -> String {
    let lower = media_type.to_ascii_lowercase();
    match lower.starts_with("text/") && !lower.contains("charset") {
        true => format!("{media_type}; charset=utf-8"),
        false => media_type.to_string(),
    }
}

/// Removes S3's `aws-chunked` from `Content-Encoding`. It describes a transfer, and browsers reject a
/// response that has it.
pub(crate) fn drop_transfer_coding(headers: &mut HeaderMap) {
    let Some(codings) = headers
        .get(CONTENT_ENCODING)
        .and_then(|value| value.to_str().ok())
    else {
        return;
    };
    let others = codings
        .split(',')
        .filter(|coding| !coding.trim().eq_ignore_ascii_case("aws-chunked"));
    match HeaderValue::from_str(Vec::from_iter(others).join(",").trim()) {
        Ok(others) if !others.is_empty() => headers.insert(CONTENT_ENCODING, others),
        _ => headers.remove(CONTENT_ENCODING),
    };
}

fn is_inert(media_type: &str) -> bool {
    // Browsers use the last of several types. The commas of `codecs="a, b"` separate none, and no type can
    // follow without a slash.
    let (essence, parameters) = media_type.split_once(';').unwrap_or((media_type, ""));
    if parameters.contains('/') {
        return false;
    }
    let essence = essence.trim().to_ascii_lowercase();
    let Some((kind, subtype)) = essence.split_once('/') else {
        return false;
    };
    let is_token = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'.' | b'_');
    match kind {
        // A `+` is not accepted, because every type that ends in `+xml` can have scripts.
        "audio" | "video" | "image" => !subtype.is_empty() && subtype.bytes().all(is_token),
        "application" => matches!(subtype, "ogg" | "pdf" | "octet-stream"),
        _ => essence == "text/plain",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_inert_types_escape_the_sandbox() {
        for inert in [
            "audio/wav",
            "Video/MP4; codecs=\"avc1, mp4a\"",
            "application/pdf",
            "text/plain; charset=utf-8",
        ] {
            assert!(is_inert(inert), "{inert}");
        }
        for active in [
            "text/html",
            "image/svg+xml",
            "audio/a+xml",
            "audio/wav,text/html",
            "audio/wav;a=b,text/html",
            "audio/",
            "multipart/x-mixed-replace",
            "message/rfc822",
            "",
        ] {
            assert!(!is_inert(active), "{active}");
        }
    }
}
