//! The side file `attributes`: the metadata of entries that the destination cannot store, such as large
//! extended attributes, or owners and devices that it refuses. Each line is a JSON object. A later line for
//! a path replaces an earlier one.

use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, percent_encode};
use quorumfs_api::transfer::Details;
use quorumfs_local::output::say_aside;
use quorumfs_proto::{FileKind, Timestamp};
use serde::{Deserialize, Serialize};

pub(super) const NAME: &str = "attributes";
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

#[derive(Deserialize, Serialize)]
struct Line {
    /// Percent-encoded, relative to `files`.
    path: String,
    /// `None` if the entry itself has all its metadata.
    saved: Option<Saved>,
}

#[derive(Deserialize, Serialize)]
struct Saved {
    kind: FileKind,
    mode: u32,
    owner: (u32, u32),
    mtime: Timestamp,
    device: (u32, u32),
    /// Percent-encoded names with values in base64.
    xattrs: BTreeMap<String, String>,
}

/// Tells the user that the side file has the metadata of `example`.
pub(super) fn mention(example: &str) {
    // An ordinary user expects no owners to be stored, and cron would mail this every night.
    if !nix::unistd::geteuid().is_root() {
        return;
    }
    say_aside!(
        "this disk cannot store all metadata of some entries, such as {example}; it is saved in `{NAME}`, for `quorumfs backup restore`"
    );
}

/// Returns the line for `path`. Without metadata, it cancels earlier lines.
pub(super) fn line(path: &[u8], metadata: Option<(FileKind, &Details)>) -> Vec<u8> {
    let encoded = |(name, value): &(Vec<u8>, Vec<u8>)| {
        (
            percent_encode(name, ESCAPED).to_string(),
            BASE64_STANDARD.encode(value),
        )
    };
    let line = Line {
        path: percent_encode(path, ESCAPED).to_string(),
        saved: metadata.map(|(kind, details)| Saved {
            kind,
            mode: details.mode,
            owner: details.owner,
            mtime: details.mtime,
            device: details.device,
            xattrs: details.xattrs.iter().map(encoded).collect(),
        }),
    };
    // The leading line feed ends a line that an interruption has cut short.
    format!("\n{}", serde_json::json!(line)).into_bytes()
}

/// A path, and its metadata unless the line cancels earlier ones.
pub(super) type Parsed = (Vec<u8>, Option<(FileKind, Details)>);

pub(super) fn parse(text: &[u8]) -> Option<Parsed> {
    let Line { path, saved } = serde_json::from_slice(text).ok()?;
    let path = percent_decode_str(&path).collect();
    let Some(saved) = saved else {
        return Some((path, None));
    };
    let decoded = |(name, value): (&String, &String)| {
        Some((
            percent_decode_str(name).collect(),
            BASE64_STANDARD.decode(value).ok()?,
        ))
    };
    let details = Details {
        mode: saved.mode,
        owner: saved.owner,
        mtime: saved.mtime,
        device: saved.device,
        xattrs: saved.xattrs.iter().map(decoded).collect::<Option<_>>()?,
        ..Details::default()
    };
    Some((path, Some((saved.kind, details))))
}
