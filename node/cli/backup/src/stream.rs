//! Receives the stream of `quorumfs snapshot send` into a backup directory.
//!
//! An incremental stream applies only to its base snapshot. After an interruption, `files` is a mix of both
//! snapshots. A receiver cannot fetch what it lacks, so only a pull, or that stream again with complete files
//! instead of deltas, can finish it.
//!
//! The tar stream is frozen: it keeps working as released, and gets no new features. Those go into the pull.

use std::fs::{self, File};
use std::io::{self, Read};
use std::path::Path;
use std::time::UNIX_EPOCH;

use anyhow::{Context as _, bail, ensure};
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::output::{printable, say_aside};
use quorumfs_local::tar_members::TarStream;

use super::description::{
    COMPLETE, Description, FORMAT_REUSING, FORMAT_WHOLE, IN_FLIGHT, MANIFEST, lock_plain,
};
use super::local::{is_disk_full, remove};
use super::unpack::{Removal, STAGING_PREFIX, TEXT_BYTES_MAX, Tree};

const NO_STREAM: &str = "the input is not a stream from `quorumfs snapshot send`";

/// Applies `stream` to the backup in `dir`. The result is durable when this returns.
pub fn receive(stream: impl Read, dir: &Path, removal: Removal) -> anyhow::Result<()> {
    let mut archive = TarStream::new(io::BufReader::new(stream));
    let mut members = archive.members()?;
    let first = members
        .next()
        .and_then(Result::ok)
        .filter(|first| *first.path_bytes() == *COMPLETE.as_bytes());
    let mut about: Description =
        serde_json::from_reader(first.context(NO_STREAM)?.take(TEXT_BYTES_MAX)).context(NO_STREAM)?;
    about.pulled = None;
    ensure!(
        [FORMAT_WHOLE, FORMAT_REUSING].contains(&about.format),
        "stream format {} is not supported; upgrade `quorumfs` on this machine",
        about.format
    );
    ensure!(
        about.format == FORMAT_WHOLE || removal == Removal::Last,
        "--remove-first deletes the earlier versions that this stream depends on; send it without --reuse"
    );
    let locked = begin(&mut about, dir).or_cannot("receive the stream into", dir)?;
    for path in &about.excluded {
        say_aside!(
            "/{} is excluded from snapshots, so its contents are not backed up",
            printable(path)
        );
    }
    let unpack = || {
        let staging = format!("{STAGING_PREFIX}{}", about.staging.unwrap_or_default());
        let mut tree = Tree::new(dir, &staging, removal)?;
        for member in members {
            let member = member?;
            if *member.path_bytes() == *b"end" {
                return tree.finish();
            }
            tree.take(member)?;
        }
        bail!("the stream is truncated")
    };
    unpack().map_err(|error| {
        let remedy = if is_disk_full(&error) && removal == Removal::Last {
            " (free some space first, or use --remove-first)"
        } else {
            ""
        };
        let dir = dir.display();
        error.context(format!(
            "the backup in {dir} is incomplete; send the same snapshot again to finish it{remedy}"
        ))
    })?;
    fs::rename(dir.join(IN_FLIGHT), dir.join(COMPLETE))?;
    // Drain the stream, so that the sender does not fail with a broken pipe.
    io::copy(&mut archive.into_rest(), &mut io::sink())?;
    Ok(locked.sync_all()?)
}

/// Checks that the stream applies to the backup, and records that it is in progress. Returns the locked
/// backup directory.
fn begin(about: &mut Description, dir: &Path) -> anyhow::Result<File> {
    let locked = lock_plain(dir)?;
    let interrupted = Description::read(&dir.join(IN_FLIGHT))?;
    match &interrupted {
        Some(interrupted) => ensure!(
            (&interrupted.snapshot, &interrupted.since) == (&about.snapshot, &about.since)
                && interrupted.pulled.is_none(),
            "snapshot {} was only partly received; send it again first, or let `snapshot send --to` bring the directory up to date",
            interrupted.snapshot
        ),
        None => check_base(about, dir)?,
    }
    ensure!(
        about.format == FORMAT_WHOLE || interrupted.is_none(),
        "the interrupted transfer may have replaced earlier versions of files; send the same snapshot without --reuse"
    );
    about.staging = interrupted.and_then(|interrupted| interrupted.staging);
    if about.staging.is_none() {
        about.staging = Some(UNIX_EPOCH.elapsed()?.as_micros().try_into()?);
        about.write(dir, IN_FLIGHT)?;
    }
    // A stream has no versions with which to update the manifest.
    remove(&dir.join(MANIFEST))?;
    Ok(locked)
}

/// Checks that the stream's base snapshot is the one in `dir`.
fn check_base(about: &Description, dir: &Path) -> anyhow::Result<()> {
    let has = Description::read(&dir.join(COMPLETE))?;
    ensure!(
        has.iter()
            .flat_map(|has| &has.pulled)
            .all(|pulled| pulled.skipped == 0),
        "its last run skipped unreadable files, which a stream would not contain; use `snapshot send --to`"
    );
    match (has.map(|has| has.snapshot), &about.since) {
        (None, None) => {}
        (None, Some(since)) => bail!(
            "it contains no backup, and the stream has only the changes since {since}; send without --since first"
        ),
        (Some(has), since) => ensure!(
            since.as_ref() == Some(&has),
            "it contains snapshot {has}; pass that snapshot to --since, or send a full backup to a new directory"
        ),
    }
    Ok(())
}
