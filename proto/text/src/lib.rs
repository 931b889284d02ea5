//! Keeps text from becoming anything else. A name that a user has chosen must not start a line, control a
//! terminal, reorder the text around it, or run when a printed command is pasted.
//!
//! A name in a line goes through [`printable`], and one in a command through [`quoted`]. JSON needs neither.

use std::ffi::OsStr;
use std::fmt;

use tracing::field::Field;
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::fmt::format::{DefaultFields, FormatFields, Writer};

/// Whether `character` is a control character, breaks a line, or changes the direction of text.
pub fn is_unprintable(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{61c}' | '\u{200e}' | '\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Replaces all unprintable characters in `name`, including line breaks.
pub fn printable(name: &str) -> String {
    name.replace(is_unprintable, "?")
}

/// Makes a message of several lines printable. All but the first are indented, so that none looks like a
/// message of its own.
pub fn printable_message(text: &str) -> String {
    let lines = text.split('\n').map(|line| printable(&line.replace('\t', " ")));
    let joined = lines.reduce(|text, line| {
        let indent = if line.is_empty() || line.starts_with(' ') {
            ""
        } else {
            "  "
        };
        format!("{text}\n{indent}{line}")
    });
    joined.unwrap_or_default()
}

/// Quotes `word` for a shell, if necessary. The result is printable, and has no backtick, which ends a
/// command in a message. If `word` may begin with a hyphen, use [`operands`] or [`option`].
pub fn quoted(word: impl AsRef<OsStr>) -> String {
    let is_plain = |character: char| character.is_alphanumeric() || "/.,:=_-".contains(character);
    match word.as_ref().to_str() {
        Some(text) if !text.is_empty() && text.chars().all(is_plain) => text.into(),
        Some(text) if !text.contains(|character| is_unprintable(character) || character == '`') => {
            format!("'{}'", text.replace('\'', r"'\''"))
        }
        // This has no quote inside, so an old shell that lacks `$'…'` still sees one word.
        _ => {
            let escaped = word
                .as_ref()
                .as_encoded_bytes()
                .iter()
                .map(|&byte| match char::from(byte) {
                    plain if byte.is_ascii() && (is_plain(plain) || plain == ' ') => plain.to_string(),
                    _ => format!("\\{byte:03o}"),
                });
            format!("$'{}'", String::from_iter(escaped))
        }
    }
}

/// Quotes the last arguments of a command, after `--` if one of them looks like an option.
pub fn operands(words: impl IntoIterator<Item: AsRef<OsStr>>) -> String {
    let words = Vec::from_iter(words);
    let end_of_options = words.iter().any(looks_like_option).then(|| "--".to_string());
    Vec::from_iter(end_of_options.into_iter().chain(words.iter().map(quoted))).join(" ")
}

/// Returns the long option `name` with its quoted `value`.
pub fn option(name: &str, value: impl AsRef<OsStr>) -> String {
    let separator = if looks_like_option(&value) { '=' } else { ' ' };
    format!("{name}{separator}{}", quoted(value))
}

fn looks_like_option(word: &impl AsRef<OsStr>) -> bool {
    word.as_ref().as_encoded_bytes().starts_with(b"-")
}

/// Formats the message and the fields of a log entry as one line. Only a backtrace may have more.
#[derive(Debug)]
pub struct LogFields;

impl<'writer> FormatFields<'writer> for LogFields {
    fn format_fields<R: RecordFields>(&self, mut writer: Writer<'writer>, fields: R) -> fmt::Result {
        let mut text = String::new();
        let mut has_backtrace = false;
        fields.record(&mut |field: &Field, _: &dyn fmt::Debug| has_backtrace |= field.name() == "backtrace");
        DefaultFields::new().format_fields(Writer::new(&mut text), fields)?;
        writer.write_str(&if has_backtrace {
            printable_message(&text)
        } else {
            printable(&text)
        })
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::ffi::OsStrExt as _;
    use std::process::Command;

    use super::*;

    #[test]
    fn a_shell_reads_every_word_back() {
        let mut words = Vec::from_iter((1..=255).map(|byte| vec![b'a', byte, b'7']));
        words.extend(["", "é", "~", "a\u{202e}'$(b)", "Anna's $HOME"].map(Vec::from));
        let line = operands(words.iter().map(|word| OsStr::from_bytes(word)));
        assert!(!line.contains(is_unprintable) && !line.contains('`'), "{line}");
        let script = format!(r"printf '%s\0' {line}");
        let output = Command::new("bash").args(["-c", &script]).output().unwrap();
        assert_eq!(output.stdout, [words.join(&0), vec![0]].concat());
    }

    #[test]
    fn hyphens_start_no_option() {
        assert_eq!(operands(["a", "b c"]), "a 'b c'");
        assert_eq!(operands(["a", "-r"]), "-- a -r");
        assert_eq!(option("--at", "a"), "--at a");
        assert_eq!(option("--at", "-a b"), "--at='-a b'");
    }

    #[test]
    fn messages_start_one_line() {
        assert_eq!(printable_message("a\x1b\nb\u{202e}\n  c"), "a?\n  b?\n  c");
    }
}
