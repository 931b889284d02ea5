//! What the live filesystem had, but a backup lacks or has only as an older copy.
//!
//! Invariant: a list that was cut, or that a node or an earlier release did not supply, is not exhaustive.

use std::fmt;

use percent_encoding::{CONTROLS, percent_decode_str, percent_encode};
use quorumfs_api_client::files::{ATTACHMENTS, VOLUME_DRAFTS, VOLUME_SNAPSHOTS};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::local::shown;

/// The maximum number of paths, because every run reads the descriptions of all generations.
const PATHS_MAX: usize = 10_000;

/// The omissions of one backup. Paths are relative to `files`; JSON has them percent-encoded.
#[derive(Clone, Default, Deserialize, Serialize)]
pub struct Omissions {
    /// The directories that are excluded from snapshots.
    pub excluded: Vec<Excluded>,
    /// The entries that were skipped or purged. A directory stands for everything below it.
    #[serde(serialize_with = "write_paths", deserialize_with = "read_paths")]
    pub paths: Vec<Vec<u8>>,
    /// Whether nothing else was omitted, except sockets.
    pub is_exhaustive: bool,
    /// The paths whose restore was unfinished when the snapshot was taken.
    #[serde(
        default,
        skip_serializing_if = "Vec::is_empty",
        serialize_with = "write_paths",
        deserialize_with = "read_paths"
    )]
    pub half_restored: Vec<Vec<u8>>,
}

/// An excluded directory. It is displayed as a sentence, without a full stop.
#[derive(Clone, Deserialize, Serialize)]
pub struct Excluded {
    /// Its path.
    #[serde(serialize_with = "write_path", deserialize_with = "read_path")]
    pub path: Vec<u8>,
    pub(super) contents: Contents,
}

/// What a backup has in an excluded directory.
#[derive(Clone, Deserialize, Serialize)]
#[serde(rename_all = "snake_case")]
pub(super) enum Contents {
    Empty,
    /// The files of the snapshot with this time.
    From(String),
    UnknownAge,
}

impl fmt::Display for Excluded {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{} is excluded from snapshots, so ", shown(&self.path))?;
        match &self.contents {
            Contents::Empty => write!(out, "it is empty in the backup"),
            Contents::From(time) => {
                let time = quorumfs_local::output::printable(&quorumfs_local::local_time::shown(time));
                write!(out, "the backup has only an older copy of its files, from {time}")
            }
            Contents::UnknownAge => write!(
                out,
                "the backup has only an older copy of its files, of unknown age"
            ),
        }
    }
}

impl Omissions {
    /// Whether `path` is at or below a path whose restore was unfinished.
    pub(super) fn is_half_restored(&self, path: &[u8]) -> bool {
        self.half_restored.iter().any(|top| rest_of(path, top).is_some())
    }

    pub(super) fn add(&mut self, path: &[u8]) {
        if self.paths.len() < PATHS_MAX {
            self.paths.push(path.to_vec());
        } else {
            self.is_exhaustive = false;
        }
    }

    /// Returns what the next backup has at `to` if it keeps the files that this one has at `from`, and then
    /// the directories below that have even older files. `time` is that of this backup's snapshot.
    pub(super) fn carried(&self, from: &[u8], to: &[u8], time: &str) -> Vec<Excluded> {
        let above = self
            .excluded
            .iter()
            .filter(|known| rest_of(from, &known.path).is_some());
        let nearest = above.max_by_key(|known| known.path.len());
        let top = Excluded {
            path: to.to_vec(),
            contents: nearest.map_or_else(
                || Contents::From(time.to_string()),
                |known| known.contents.clone(),
            ),
        };
        let inner = self.excluded.iter().filter_map(|known| {
            let rest = rest_of(&known.path, from).filter(|rest| !rest.is_empty())?;
            Some(Excluded {
                path: [to, rest].concat(),
                contents: known.contents.clone(),
            })
        });
        std::iter::once(top).chain(inner).collect()
    }
}

/// Returns the volume plugins' directories that stay empty in a backup of `directory`, as paths below it.
/// Each volume snapshot would be another full copy, and the rest matters only to the running cluster.
pub(super) fn plugin_state(directory: &str) -> Vec<&'static [u8]> {
    let below = |path: &'static str| {
        std::path::Path::new(path)
            .strip_prefix(directory.trim_matches('/'))
            .ok()
    };
    let paths = [ATTACHMENTS, VOLUME_DRAFTS, VOLUME_SNAPSHOTS]
        .into_iter()
        .filter_map(below);
    Vec::from_iter(
        paths
            .map(|path| path.as_os_str().as_encoded_bytes())
            .filter(|path| !path.is_empty()),
    )
}

/// Returns what follows `top` in `path`, with its slash, if `path` is `top` or below it.
pub(super) fn rest_of<'a>(path: &'a [u8], top: &[u8]) -> Option<&'a [u8]> {
    path.strip_prefix(top)
        .filter(|rest| top.is_empty() || rest.first().is_none_or(|byte| *byte == b'/'))
}

/// Whether one of the paths is the other, or is below it.
pub(super) fn overlaps(one: &[u8], other: &[u8]) -> bool {
    rest_of(one, other).is_some() || rest_of(other, one).is_some()
}

pub(super) fn without_slash(path: &[u8]) -> &[u8] {
    path.strip_prefix(b"/").unwrap_or(path)
}

pub(super) fn decoded(path: &str) -> Vec<u8> {
    percent_decode_str(path).collect()
}

fn encoded(path: &[u8]) -> String {
    const ESCAPED: &percent_encoding::AsciiSet = &CONTROLS.add(b'%');
    percent_encode(path, ESCAPED).to_string()
}

fn write_path<S: Serializer>(path: &[u8], out: S) -> Result<S::Ok, S::Error> {
    out.serialize_str(&encoded(path))
}

fn write_paths<S: Serializer>(paths: &[Vec<u8>], out: S) -> Result<S::Ok, S::Error> {
    out.collect_seq(paths.iter().map(|path| encoded(path)))
}

fn read_path<'a, D: Deserializer<'a>>(input: D) -> Result<Vec<u8>, D::Error> {
    Ok(decoded(&String::deserialize(input)?))
}

fn read_paths<'a, D: Deserializer<'a>>(input: D) -> Result<Vec<Vec<u8>>, D::Error> {
    let texts = Vec::<String>::deserialize(input)?;
    Ok(Vec::from_iter(texts.iter().map(|text| decoded(text))))
}
