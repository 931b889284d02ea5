//! Keeps the nightly `updatedb` of `locate` out of the mounts, as it stays out of other network filesystems.
//!
//! Invariants: the file belongs to another package, so it is never created, and all its other text is kept.
//! A setting that is not understood stays unchanged.

use anyhow::Context as _;

use crate::file_errors::{FileContext as _, if_exists};
use crate::joined_mounts::FILESYSTEM_TYPE;
use crate::output::say_aside;
use crate::system;

const FILE: &str = "/etc/updatedb.conf";
const VARIABLE: &str = "PRUNEFS";

/// Adds the type of the mounts to the settings, if they exist. A failure is only reported, because the mounts
/// work anyway. The caller holds [`system::lock`].
pub fn exclude_mounts() {
    let excluded = missing_text().and_then(|text| text.map_or(Ok(()), |text| system::rewrite(FILE, &text)));
    if let Err(error) = excluded {
        say_aside!("{error:#}; {}", advice());
    }
}

/// Whether the settings exist, and are not known to exclude the mounts.
pub fn enters_mounts() -> bool {
    std::fs::read(FILE)
        .is_ok_and(|bytes| !matches!(with_our_type(&String::from_utf8_lossy(&bytes)), Ok(None)))
}

/// Returns the problem and its remedy.
pub fn advice() -> String {
    format!(
        "`updatedb` walks through the mounts, and hangs during an outage; add {FILESYSTEM_TYPE} to {VARIABLE} in {FILE}"
    )
}

/// Returns the text that the file should have, unless it needs no change.
fn missing_text() -> anyhow::Result<Option<String>> {
    match if_exists(std::fs::read_to_string(FILE)).or_cannot("read", FILE.as_ref())? {
        Some(text) => with_our_type(&text),
        None => Ok(None),
    }
}

/// Returns `text` with the type of the mounts in its list, or `None` if it is there already.
fn with_our_type(text: &str) -> anyhow::Result<Option<String>> {
    // mlocate and plocate permit one definition. For findutils the file is a script, so the last one counts.
    let mut offset = 0;
    let mut definition = None;
    for line in text.split_inclusive('\n') {
        let code = line.split('#').next().unwrap_or_default();
        if let Some((name, _)) = code.split_once('=')
            && name.split_whitespace().next_back() == Some(VARIABLE)
        {
            definition = Some(offset + name.len() + 1);
        }
        offset += line.len();
    }
    let Some(start) = definition else {
        let is_complete = text.is_empty() || text.ends_with('\n');
        let separator = if is_complete { "" } else { "\n" };
        return Ok(Some(format!(
            "{text}{separator}{VARIABLE}=\"{FILESYSTEM_TYPE}\"\n"
        )));
    };
    let quoted = text[start..].trim_start_matches([' ', '\t']).strip_prefix('"');
    let (list, rest) = quoted
        .and_then(|quoted| quoted.split_once('"'))
        .with_context(|| format!("{VARIABLE} in {FILE} is not a list in double quotes"))?;
    if list
        .split_whitespace()
        .any(|kind| kind.eq_ignore_ascii_case(FILESYSTEM_TYPE))
    {
        return Ok(None);
    }
    let (before, after) = text.split_at(text.len() - rest.len() - 1);
    let separator = if list.is_empty() { "" } else { " " };
    Ok(Some(format!("{before}{separator}{FILESYSTEM_TYPE}{after}")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_type_is_added_once_and_other_text_is_kept() {
        // The type belongs at the `@`.
        for (template, added) in [
            (
                "# PRUNEFS=\"é\"\nPRUNEFS=\"NFS afs@\"\nPRUNEPATHS=\"/tmp\"\n",
                " fuse.quorumfs",
            ),
            (
                "  PRUNEFS = \"9p fuse.quorumfs2@\" # fuse.quorumfs",
                " fuse.quorumfs",
            ),
            (
                "PRUNEFS=\"a\"\nexport PRUNEFS=\"$PRUNEFS\n  b@\"\nexport PRUNEFS\n",
                " fuse.quorumfs",
            ),
            ("PRUNEFS=\"@\"\n", "fuse.quorumfs"),
            ("#PRUNEFS=\"fuse.quorumfs\"\n@", "PRUNEFS=\"fuse.quorumfs\"\n"),
            ("MY_PRUNEFS=\"a\"@", "\nPRUNEFS=\"fuse.quorumfs\"\n"),
            ("@", "PRUNEFS=\"fuse.quorumfs\"\n"),
        ] {
            let new = with_our_type(&template.replace('@', "")).unwrap().unwrap();
            assert_eq!(new, template.replace('@', added));
            assert_eq!(with_our_type(&new).unwrap(), None, "{new}");
        }
        assert_eq!(with_our_type("PRUNEFS=\"FUSE.QuorumFS nfs\"").unwrap(), None);
    }

    #[test]
    fn an_unknown_syntax_is_left_alone() {
        for text in [
            "PRUNEFS=nfs\nA=\"b\"",
            "PRUNEFS='nfs'",
            "PRUNEFS=\"nfs",
            "PRUNEFS=\n\"a\"",
        ] {
            assert!(with_our_type(text).is_err(), "{text}");
        }
    }
}
