//! Decodes configuration files in the Unicode encodings that editors produce.
//!
//! Legacy code pages are rejected instead of guessed, because a wrong guess could select a different data
//! directory.

use encoding_rs::{UTF_8, UTF_16BE, UTF_16LE};

/// An unsupported encoding of a configuration file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EncodingError {
    /// A setting has bytes that are not UTF-8.
    #[error("line {0} is in an old code page such as Windows-1252 (\"ANSI\"); save the file as UTF-8")]
    CodePage(usize),
    /// The file starts like UTF-16 but is not valid UTF-16.
    #[error("the file is in UTF-32 or invalid UTF-16; save it as UTF-8")]
    Wide,
}

/// Decodes UTF-8 or UTF-16, with or without a byte order mark. Comment lines may use any code page.
///
/// # Errors
/// [`EncodingError`] for any other encoding.
pub fn decode(bytes: &[u8]) -> Result<String, EncodingError> {
    // A file without a byte order mark starts with an ASCII character, so a zero byte reveals UTF-16.
    let unmarked = match bytes {
        [_, 0, ..] => UTF_16LE,
        [0, _, ..] => UTF_16BE,
        _ => UTF_8,
    };
    let (text, encoding, is_malformed) = unmarked.decode(bytes);
    if encoding != UTF_8 && (is_malformed || text.contains('\0')) {
        return Err(EncodingError::Wide);
    }
    match text.lines().position(is_unreadable_setting) {
        Some(index) if is_malformed => Err(EncodingError::CodePage(index + 1)),
        _ => Ok(text.into_owned()),
    }
}

fn is_unreadable_setting(line: &str) -> bool {
    !line.trim_ascii().starts_with('#') && line.contains(char::REPLACEMENT_CHARACTER)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn decodes_only_unambiguous_text() {
        let text = "data = \"/srv/büro\"\r\n";
        for saved in [text.to_string(), format!("\u{FEFF}{text}")] {
            let wide = |bytes: fn(u16) -> [u8; 2]| saved.encode_utf16().flat_map(bytes).collect();
            for bytes in [
                saved.clone().into_bytes(),
                wide(u16::to_le_bytes),
                wide(u16::to_be_bytes),
            ] {
                assert_eq!(decode(&bytes).as_deref(), Ok(text));
            }
        }
        assert!(decode(b"# B\xFCro\nslot = 1").unwrap().ends_with("\nslot = 1"));
        assert_eq!(
            decode(b"slot = 1\ndata = 'b\xFCro'"),
            Err(EncodingError::CodePage(2))
        );
        assert_eq!(decode(b"\xFF\xFE\0\0a\0\0\0"), Err(EncodingError::Wide));
    }
}
