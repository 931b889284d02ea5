//! Decodes configuration files in the Unicode encodings that editors produce.
//!
//! Legacy code pages are rejected instead of guessed, because a wrong guess could select a different data
//! directory.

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
    let text = match bytes {
        [0xFF, 0xFE, ..] | [_, 0, ..] => wide(bytes, u16::from_le_bytes)?,
        [0xFE, 0xFF, ..] | [0, _, ..] => wide(bytes, u16::from_be_bytes)?,
        _ => {
            let is_unreadable =
                |line: &[u8]| !line.trim_ascii().starts_with(b"#") && str::from_utf8(line).is_err();
            if let Some(index) = bytes.split(|byte| *byte == b'\n').position(is_unreadable) {
                return Err(EncodingError::CodePage(index + 1));
            }
            String::from_utf8_lossy(bytes).into_owned()
        }
    };
    Ok(text.trim_start_matches('\u{FEFF}').to_string())
}

fn wide(bytes: &[u8], unit: fn([u8; 2]) -> u16) -> Result<String, EncodingError> {
    let (pairs, rest) = bytes.as_chunks();
    let text: Result<String, _> = char::decode_utf16(pairs.iter().copied().map(unit)).collect();
    text.ok()
        .filter(|text| rest.is_empty() && !text.contains('\0'))
        .ok_or(EncodingError::Wide)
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
