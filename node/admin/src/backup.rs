//! A backup in a local folder: `files` is like a snapshot, and `snapshot.json` says like which.
//!
//! A stream of changes fits only the snapshot that it was made against. While one is taken, `receiving.json` describes it; if that
//! is interrupted, `files` is a mixture, and only the same changes, with whole files, make it whole.

mod base;
mod metadata;
mod unpack;

use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write as _};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, bail, ensure};
use serde::{Deserialize, Serialize};

pub use base::Unusable;
pub use unpack::Removal;
use unpack::{TEXT_BYTES_MAX, Tree};

use crate::tar_members::TarStream;

const COMPLETE: &str = "snapshot.json";
const IN_FLIGHT: &str = "receiving.json";
/// The format in which each file is whole, and the one in which files may build on their earlier versions.
const FORMAT_WHOLE: u32 = 1;
const FORMAT_REUSING: u32 = 2;
const NO_STREAM: &str = "this is no stream of `quorumfs snapshot send`";

/// The first member of a stream.
#[derive(Deserialize, Serialize)]
struct About {
    format: u32,
    snapshot: Identity,
    since: Option<Identity>,
    /// The number in the name of the staging directory. The receiver chooses it after the snapshot was made, so that no file has that name.
    #[serde(default)]
    staging: Option<u64>,
}

/// A name can be given again, so the time belongs to it.
#[derive(PartialEq, Eq, Deserialize, Serialize)]
struct Identity {
    name: String,
    time: String,
}

impl std::fmt::Display for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "'{}' of {}", self.name, crate::local_time::shown(&self.time))
    }
}

fn read_about(file: &Path) -> anyhow::Result<Option<About>> {
    let about = match fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
        text => text.and_then(|text| Ok(serde_json::from_slice(&text)?)),
    };
    about.with_context(|| format!("cannot read {}", file.display()))
}

/// Returns the name of the snapshot that `folder` had completely last.
pub fn last_received(folder: &Path) -> anyhow::Result<Option<String>> {
    Ok(read_about(&folder.join(COMPLETE))?.map(|about| about.snapshot.name))
}

/// Returns the name of the snapshot that `folder` has in part.
pub fn interrupted(folder: &Path) -> anyhow::Result<Option<String>> {
    Ok(read_about(&folder.join(IN_FLIGHT))?.map(|about| about.snapshot.name))
}

/// Makes the backup in `folder` like the snapshot of `stream`. It is on the disk when this returns.
pub fn receive(stream: impl Read, folder: &Path, removal: Removal) -> anyhow::Result<()> {
    let mut archive = TarStream::new(io::BufReader::new(stream));
    let mut members = archive.members()?;
    let first = members
        .next()
        .and_then(Result::ok)
        .filter(|first| *first.path_bytes() == *COMPLETE.as_bytes());
    let mut about: About =
        serde_json::from_reader(first.context(NO_STREAM)?.take(TEXT_BYTES_MAX)).context(NO_STREAM)?;
    ensure!(
        [FORMAT_WHOLE, FORMAT_REUSING].contains(&about.format),
        "the stream has format {}; a newer `quorumfs` takes it",
        about.format
    );
    ensure!(
        about.format == FORMAT_WHOLE || removal == Removal::Last,
        "--remove-first deletes the earlier versions that this stream builds on; send it without --reuse"
    );
    let locked =
        begin(&mut about, folder).with_context(|| format!("{} cannot take the stream", folder.display()))?;
    let unpack = || {
        let staging = format!(".quorumfs-receiving-{}", about.staging.unwrap_or_default());
        let mut tree = Tree::new(folder, &staging, removal)?;
        for member in members {
            let member = member?;
            if *member.path_bytes() == *b"end" {
                return tree.finish();
            }
            tree.take(member)?;
        }
        bail!("the stream ends too early")
    };
    unpack().map_err(|error| {
        let cause = error.root_cause().downcast_ref().map(io::Error::kind);
        let is_full = matches!(cause, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded));
        let remedy = match is_full && removal == Removal::Last {
            true => " (with more free space, or with --remove-first)",
            false => "",
        };
        let folder = folder.display();
        error.context(format!(
            "the backup in {folder} is not whole until the same is sent again{remedy}"
        ))
    })?;
    fs::rename(folder.join(IN_FLIGHT), folder.join(COMPLETE))?;
    // So that the sender does not find its pipe closed.
    io::copy(&mut archive.into_rest(), &mut io::sink())?;
    Ok(locked.sync_all()?)
}

/// Checks that the stream fits, and notes that it is being taken. Returns the folder, locked.
fn begin(about: &mut About, folder: &Path) -> anyhow::Result<File> {
    // It has the set-id programs and the devices of other machines.
    fs::DirBuilder::new().recursive(true).mode(0o700).create(folder)?;
    let locked = File::open(folder)?;
    locked
        .try_lock()
        .ok()
        .context("another one is being received there")?;
    let interrupted = read_about(&folder.join(IN_FLIGHT))?;
    match &interrupted {
        Some(interrupted) => ensure!(
            (&interrupted.snapshot, &interrupted.since) == (&about.snapshot, &about.since),
            "the snapshot {} was received in part; send the same again first, or begin in a new folder",
            interrupted.snapshot
        ),
        None => check_fit(about, folder)?,
    }
    ensure!(
        about.format == FORMAT_WHOLE || interrupted.is_none(),
        "after an interruption the earlier versions may be gone; send the same without --reuse"
    );
    about.staging = interrupted.and_then(|interrupted| interrupted.staging);
    if about.staging.is_none() {
        about.staging = Some(UNIX_EPOCH.elapsed()?.as_micros().try_into()?);
        let mut note = tempfile::NamedTempFile::new_in(folder)?;
        note.write_all(&serde_json::to_vec(about)?)?;
        note.as_file().sync_all()?;
        note.persist(folder.join(IN_FLIGHT))?;
        locked.sync_all()?;
    }
    Ok(locked)
}

/// Checks that the stream builds on what `folder` has.
fn check_fit(about: &About, folder: &Path) -> anyhow::Result<()> {
    match (
        read_about(&folder.join(COMPLETE))?.map(|has| has.snapshot),
        &about.since,
    ) {
        (None, None) => ensure!(
            folder.join("files").symlink_metadata().is_err(),
            "its `files` is no backup; name a new folder"
        ),
        (None, Some(since)) => bail!(
            "it has no backup, and these are only the changes since {since}; send without --since first"
        ),
        (Some(has), since) => ensure!(
            since.as_ref() == Some(&has),
            "it has the snapshot {has}; send --since that one, or without --since into a new folder"
        ),
    }
    Ok(())
}
