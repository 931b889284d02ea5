//! Fetches the wanted entries into the staging directory, many with each request.
//!
//! Slow local work, such as copying or hashing a large file, happens between requests, because a node ends a
//! response that is not read. A second thread keeps the link busy meanwhile.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::os::unix::fs::FileExt as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, bail, ensure};
use parking_lot::Mutex;
use quorumfs_api::endpoints::FetchForBackup;
use quorumfs_api::transfer::{BLOCK_BYTES, Details, Fetched, Has, Want};
use quorumfs_api_client::Node;
use quorumfs_local::output::say_aside;
use quorumfs_local::tree::Place;
use quorumfs_proto::{FileKind, Name, codec};

use super::connection::{Frames, Interrupted, Meter, Progress};
use super::digest::{self, Digest, Hasher};
use super::local::{self, close, is_disk_full, is_zero, open_own, punch, shown};
use super::manifest::{Backup, Record};
use super::records;
use super::reuse::Reusable;
use super::staging::Staging;
use super::survey::{SMALL_BYTES_MAX, WANTED, Wanted};

const THREADS: usize = 2;
/// The limits of one request: its entries, the size of their files, and its own size before the last entry.
const BATCH_ENTRIES_MAX: usize = 2048;
const BATCH_DATA_BYTES_MAX: u64 = 64 << 20;
const BATCH_REQUEST_BYTES_MAX: usize = 2 << 20;
/// The maximum number of unreadable entries whose reason is kept.
const REASONS_MAX: usize = 1000;
/// A round continues after an interruption if it had received this much.
const PROGRESS_BYTES_MIN: u64 = 1 << 20;
const INVALID: &str = "the node's response does not fit the request";

/// A pass over the entries that are not ready yet.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Round {
    /// Confirms the data of files that were probably only renamed or given other metadata, so that they need
    /// no copy.
    Compare,
    Fetch,
    /// Like `Fetch`, without the base snapshot, which may have been deleted meanwhile.
    Retry,
}

pub(super) struct Fetcher<'a> {
    pub(super) node: &'a Node,
    pub(super) meter: &'a Arc<Meter>,
    pub(super) request: FetchForBackup<'a>,
    /// Whether the cluster has the snapshot of the earlier backup.
    pub(super) has_base: bool,
    pub(super) earlier: &'a Backup,
    pub(super) staging: &'a Staging,
    pub(super) reusable: &'a Reusable,
    /// The reasons why inodes could not be read.
    pub(super) reasons: Mutex<HashMap<u64, String>>,
}

/// The local file to which a reply applies.
enum Target {
    /// The entry has no data.
    None,
    New,
    /// The file in the staging directory, with its digest if that is known.
    Staged(Option<Digest>),
    /// A file of the earlier backup, which is only compared.
    Earlier(Digest),
}

impl Fetcher<'_> {
    /// Returns the entries that are not ready.
    pub(super) fn missing(&self) -> io::Result<impl Iterator<Item = io::Result<Wanted>>> {
        let unless_ready = |next: io::Result<(u64, Wanted)>| {
            let (_, wanted) = next?;
            Ok((!self.staging.has(&wanted.version)?).then_some(wanted))
        };
        Ok(records::read_all(&self.staging.dir.join(WANTED))?
            .filter_map(move |next| unless_ready(next).transpose()))
    }

    /// Runs a round. A transfer of days outlives its connections, so one that was making progress is resumed.
    pub(super) fn run(&self, round: Round) -> anyhow::Result<()> {
        loop {
            let enough_bytes = self.meter.received_bytes() + PROGRESS_BYTES_MIN;
            match self.attempt(round) {
                Err(error) if error.is::<Interrupted>() && self.meter.received_bytes() >= enough_bytes => {
                    say_aside!("{error:#}; resuming");
                }
                result => return result,
            }
        }
    }

    fn attempt(&self, round: Round) -> anyhow::Result<()> {
        let is_due = |next: &io::Result<Wanted>| {
            round != Round::Compare || next.as_ref().map_or(true, is_probably_same)
        };
        let mut count = 0;
        let mut total_bytes = 0_u64;
        for wanted in self.missing()?.filter(is_due) {
            count += 1;
            total_bytes = total_bytes.saturating_add(wanted?.version.size);
        }
        if count == 0 {
            return Ok(());
        }
        let verb = if round == Round::Compare {
            "compared"
        } else {
            "fetched"
        };
        let progress = Progress::new(verb, Some(total_bytes));
        let left = Mutex::new(self.missing()?.filter(is_due));
        let has_failed = AtomicBool::new(false);
        let work = || {
            let next = || {
                if has_failed.load(Ordering::Relaxed) {
                    None
                } else {
                    left.lock().next()
                }
            };
            while self.batch(round, next, &progress, &has_failed)? {
                self.staging.sync_if_due()?;
            }
            anyhow::Ok(())
        };
        let threads = if self.meter.is_limited() { 1 } else { THREADS };
        let first_error = Mutex::new(None);
        std::thread::scope(|scope| {
            for _ in 0..threads {
                scope.spawn(|| {
                    if let Err(error) = work() {
                        has_failed.store(true, Ordering::Relaxed);
                        first_error.lock().get_or_insert(error);
                    }
                });
            }
        });
        first_error.into_inner().map_or(Ok(()), Err)
    }

    /// Sends one request, and applies its response. Returns whether there may be more to do.
    fn batch(
        &self,
        round: Round,
        next: impl Fn() -> Option<io::Result<Wanted>>,
        progress: &Progress,
        has_failed: &AtomicBool,
    ) -> anyhow::Result<bool> {
        let mut wants = Vec::new();
        let mut targets = Vec::new();
        let mut data_bytes = 0_u64;
        let mut request_bytes = 0;
        while wants.len() < BATCH_ENTRIES_MAX
            && data_bytes < BATCH_DATA_BYTES_MAX
            && request_bytes < BATCH_REQUEST_BYTES_MAX
            && let Some(wanted) = next()
        {
            let wanted = wanted?;
            if !self.staging.allows(wanted.version.size) {
                self.note_reason(
                    wanted.version.inode,
                    "it is too large for the backup's filesystem",
                );
                continue;
            }
            let (has, target) = match self.prepare(&wanted, round) {
                Ok(prepared) => prepared,
                Err(error) if is_disk_full(&error) => {
                    return Err(error.context(format!("cannot copy {}", shown(&wanted.path))));
                }
                // The local data is unreadable, so the file is fetched whole.
                Err(_) if round == Round::Compare => continue,
                Err(_) => (Has::Nothing, Target::New),
            };
            let names = wanted
                .path
                .split(|byte| *byte == b'/')
                .filter(|name| !name.is_empty());
            let want = Want {
                path: names
                    .map(|name| Name::new(name.to_vec()))
                    .collect::<Result<_, _>>()?,
                has,
                only_compare: round == Round::Compare,
            };
            request_bytes += codec::encoded_bytes(&want);
            data_bytes = data_bytes.saturating_add(wanted.version.size);
            wants.push(want);
            targets.push((wanted, target));
        }
        if wants.is_empty() {
            return Ok(false);
        }
        let body = codec::encode(&wants).to_vec();
        drop(wants);
        let mut frames = Frames::request(self.node, self.meter, self.request, Some(body))?;
        let mut slow = Vec::new();
        for (wanted, target) in targets {
            let received = self.receive(&mut frames, &wanted, &target, progress, has_failed);
            match received.with_context(|| format!("cannot fetch {}", shown(&wanted.path)))? {
                None => {}
                Some((details, digest))
                    if matches!(target, Target::None | Target::New)
                        && self.reusable.since(details.mtime.seconds).next().is_none() =>
                {
                    self.finish(wanted, target, details, digest)?;
                }
                Some((details, digest)) => slow.push((wanted, target, details, digest)),
            }
        }
        for (wanted, target, details, digest) in slow {
            self.finish(wanted, target, details, digest)?;
        }
        Ok(true)
    }

    fn note_reason(&self, inode: u64, reason: &str) {
        let mut reasons = self.reasons.lock();
        if reasons.len() < REASONS_MAX {
            reasons.insert(inode, reason.chars().take(500).collect());
        }
    }

    /// Returns the place of the file that may have some of the wanted data.
    fn earlier_file(&self, wanted: &Wanted) -> Option<Place> {
        let candidate = wanted.earlier.as_ref()?;
        let older = candidate.generation.and_then(|index| self.reusable.get(index));
        let (place, found) = older.unwrap_or(self.earlier).locate(&candidate.path)?;
        found.is_file().then_some(place)
    }

    /// Finds the local data from which `wanted` can be made.
    fn prepare(&self, wanted: &Wanted, round: Round) -> anyhow::Result<(Has, Target)> {
        let inode = wanted.version.inode;
        let size = wanted.version.size;
        if wanted.version.kind != FileKind::File {
            return Ok((Has::Nothing, Target::None));
        }
        let candidate = wanted.earlier.as_ref();
        let earlier = self.earlier_file(wanted);
        let base = match candidate {
            Some(candidate) if self.has_base && round != Round::Retry => candidate.known,
            _ => None,
        };
        if round == Round::Compare {
            let place = earlier.context("the earlier version is gone")?;
            if let Some((version, digest)) = base {
                return Ok((Has::Base(version), Target::Earlier(digest)));
            }
            let blocks = digest::blocks_of(&open_own(&place)?)?;
            ensure!(blocks.omitted_from.is_none(), "the file is too large to compare");
            return Ok((blocks.has, Target::Earlier(blocks.digest)));
        }
        let (file, base) = match (self.staging.open_unshared(inode)?, earlier) {
            (Some(partial), _) => (partial, None),
            (None, Some(earlier)) if size > SMALL_BYTES_MAX => {
                self.staging.copy(inode, &earlier)?;
                (
                    self.staging.open_unshared(inode)?.context("the copy is gone")?,
                    base,
                )
            }
            _ => return Ok((Has::Nothing, Target::New)),
        };
        // The new digest would otherwise vouch for corrupt data that the file keeps.
        if let Some((version, digest)) = base
            && digest::of_file(&file)? == digest
        {
            file.set_len(size)?;
            return Ok((Has::Base(version), Target::Staged(None)));
        }
        file.set_len(size)?;
        let blocks = digest::blocks_of(&file)?;
        if let Some(offset) = blocks.omitted_from {
            punch(&file, offset..size)?;
        }
        let digest = blocks.omitted_from.is_none().then_some(blocks.digest);
        Ok((blocks.has, Target::Staged(digest)))
    }

    /// Applies the frames of one entry. Returns its details, and the digest of its data if that is known.
    fn receive(
        &self,
        frames: &mut Frames,
        wanted: &Wanted,
        target: &Target,
        progress: &Progress,
        has_failed: &AtomicBool,
    ) -> anyhow::Result<Option<(Details, Option<Digest>)>> {
        let inode = wanted.version.inode;
        let size = wanted.version.size;
        let open = || match target {
            Target::New => Ok(self.staging.create(inode)?),
            Target::Staged(_) => self.staging.open_unshared(inode)?.context(INVALID),
            Target::None | Target::Earlier(_) => bail!(INVALID),
        };
        let mut file = None::<File>;
        let mut buffer = Vec::new();
        let mut end = 0;
        let mut hasher = matches!(target, Target::New).then(Hasher::new);
        let details = loop {
            ensure!(!has_failed.load(Ordering::Relaxed), "another request has failed");
            match frames.next()? {
                Fetched::Data { offset, length } => {
                    let length = u64::from(length);
                    let is_valid = offset >= end
                        && length <= *BLOCK_BYTES.end()
                        && length <= size.saturating_sub(offset);
                    ensure!(is_valid && length > 0, INVALID);
                    buffer.resize(length as usize, 0);
                    let file = match &mut file {
                        Some(file) => file,
                        closed => closed.insert(open()?),
                    };
                    // Each part is written when it arrives, so that an interruption loses little.
                    for (part, at) in buffer
                        .chunks_mut(local::BLOCK_BYTES)
                        .zip((offset..).step_by(local::BLOCK_BYTES))
                    {
                        frames.read_exact(part).context(Interrupted)?;
                        if hasher.is_none() || !is_zero(part) {
                            file.write_all_at(part, at)?;
                        }
                    }
                    if let Some(hasher) = &mut hasher {
                        hasher.add(offset, &buffer);
                    }
                    progress.add(offset + length - end);
                    end = offset + length;
                }
                Fetched::Hole(range) => {
                    ensure!(hasher.is_none() && range.end <= size, INVALID);
                    match &mut file {
                        Some(file) => punch(file, range)?,
                        closed => punch(closed.insert(open()?), range)?,
                    }
                }
                Fetched::Working => progress.add(0),
                Fetched::Done(details) => break Some(details),
                Fetched::Differs => break None,
                Fetched::Unreadable(reason) => {
                    self.note_reason(inode, &reason);
                    break None;
                }
                Fetched::Failed(reason) => bail!("{reason}"),
            }
        };
        progress.add(size - end);
        let Some(details) = details else {
            return Ok(None);
        };
        let digest = match target {
            Target::New => {
                let file = file.map_or_else(open, Ok)?;
                if end < size || is_zero(&buffer[buffer.len().saturating_sub(1)..]) {
                    file.set_len(size)?;
                }
                close(file)?;
                hasher.map(|hasher| hasher.finish(size))
            }
            Target::Staged(unchanged) => match file {
                Some(changed) => close(changed).map(|()| None)?,
                None => *unchanged,
            },
            Target::Earlier(digest) => Some(*digest),
            Target::None => None,
        };
        Ok(Some((details, digest)))
    }

    fn finish(
        &self,
        wanted: Wanted,
        target: Target,
        details: Details,
        digest: Option<Digest>,
    ) -> io::Result<()> {
        let inode = wanted.version.inode;
        let earlier = matches!(target, Target::Earlier(_))
            .then(|| self.earlier_file(&wanted))
            .flatten();
        let mut record = Record {
            path: wanted.path,
            version: wanted.version,
            details,
            digest,
            is_stored: false,
        };
        match target {
            Target::Earlier(_) => {
                return earlier.map_or(Ok(()), |place| self.staging.adopt(inode, &place, record));
            }
            Target::Staged(_) if digest.is_none() => {
                record.digest = Some(digest::of_file(&open_own(&self.staging.place(inode))?)?);
            }
            _ => {}
        }
        match self.reusable.twin_of(&record) {
            Some(place) => self.staging.adopt(inode, &place, record),
            None => self.staging.set_ready(inode, record),
        }
    }
}

fn is_probably_same(wanted: &Wanted) -> bool {
    let Wanted { version, earlier, .. } = wanted;
    version.kind == FileKind::File
        && earlier.as_ref().is_some_and(|earlier| {
            let has_version = earlier
                .known
                .is_none_or(|(known, _)| known.content_version == version.content_version);
            earlier.size == version.size && has_version
        })
}
