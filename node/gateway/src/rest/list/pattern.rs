//! Glob patterns for names and paths. They compare characters, in the composed normalization form.
//!
//! Invariant: patterns are untrusted input, so matching does not backtrack on wildcards.

use globset::GlobBuilder;
use icu_normalizer::ComposingNormalizerBorrowed;
use regex_automata::meta::Regex;
use regex_automata::util::syntax;

#[derive(Clone, Debug)]
pub(super) struct Pattern {
    pub(super) text: String,
    regex: Regex,
}

impl Pattern {
    /// A pattern's `*` and `?` do not match a slash; `**/` matches directories of any depth.
    pub(super) fn new(text: &str, ignores_case: bool) -> anyhow::Result<Pattern> {
        let text = composed(text.as_bytes());
        let glob = GlobBuilder::new(&text)
            .literal_separator(true)
            .backslash_escape(true)
            .build()?;
        let options = syntax::Config::new()
            .case_insensitive(ignores_case)
            .dot_matches_new_line(true);
        let regex = Regex::builder()
            .syntax(options)
            .build(&for_characters(glob.regex())?)?;
        Ok(Pattern { text, regex })
    }

    /// Matches a pattern without a slash against the file name, like `find -name`, and any other against the
    /// relative path `below`.
    pub(super) fn matches(&self, below: &[u8]) -> bool {
        let name = below.rsplit(|byte| *byte == b'/').next().unwrap_or_default();
        let subject = if self.text.contains('/') { below } else { name };
        self.regex.is_match(&composed(subject))
    }
}

/// Returns `name` as text in NFC. Macs store accents as characters of their own.
pub(super) fn composed(name: &[u8]) -> String {
    let text = String::from_utf8_lossy(name);
    ComposingNormalizerBorrowed::new_nfc()
        .normalize(&text)
        .into_owned()
}

/// Converts a regular expression of globset, which matches bytes and writes those beyond ASCII as `\xNN`.
fn for_characters(regex: &str) -> anyhow::Result<String> {
    let (mut rest, mut converted) = (regex.trim_start_matches("(?-u)").as_bytes(), Vec::new());
    loop {
        rest = match rest {
            [b'\\', b'x', high, low, rest @ ..] => {
                converted.extend(hex::decode([*high, *low])?);
                rest
            }
            [b'\\', escaped, rest @ ..] => {
                converted.extend([b'\\', *escaped]);
                rest
            }
            [byte, rest @ ..] => {
                converted.push(*byte);
                rest
            }
            [] => return Ok(String::from_utf8(converted)?),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn characters_match_in_any_case_and_form() {
        let matches = |glob, name: &str| Pattern::new(glob, true).unwrap().matches(name.as_bytes());
        assert!(matches("*école*", "École primaire.txt") && matches("*отчёт*", "ОТЧЕ\u{308}Т"));
        assert!(matches("?andú.txt", "Ñandú.txt") && !matches("??andú.txt", "N\u{303}andú.txt"));
        assert!(matches("Cafe\u{301}", "CAFÉ") && !matches("cafe", "café"));
        assert!(matches("[à-ÿ]t{é,e}", "Été") && matches(r"\\xc3", r"\xC3"));
        assert!(!Pattern::new("é", false).unwrap().matches("É".as_bytes()));
    }
}
