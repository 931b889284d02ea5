//! Records which programs call the mount, and where, while somebody watches with `quorumfs top`.
//!
//! Reading the attribute [`quorumfs_reports::load::ACTIVITY_ATTRIBUTE`] starts the recording, and each later
//! read ends one period of it. It stops when the reads do, so a killed watcher leaves nothing running. While
//! it is off, a call costs one atomic load.
//!
//! The memory is bounded: once the table is full, calls are counted without their process and directory, and
//! finally without their program. The caller checks who may read the attribute.

mod names;
mod summary;

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use fuser::{INodeNo, Request};
use parking_lot::Mutex;
use quorumfs_reports::load::{ACTIVITY_IDLE_S_MAX, ACTIVITY_PERIOD_S_MIN, Activity, Work};

use self::names::Names;
use self::summary::{Program, Source, Usage};
use super::credentials::Credentials;
use super::owner_map::OwnerMap;
use super::replies::View;
use crate::statistics::Verb;

const IDLE_MAX: Duration = Duration::from_secs(ACTIVITY_IDLE_S_MAX);
const PERIOD_MIN: Duration = Duration::from_secs(ACTIVITY_PERIOD_S_MIN);
/// Maximum number of sources with a process and directory, and of remembered threads: about 2 MiB.
const DETAILED_MAX: usize = 4096;
/// Maximum number of sources with a program.
const NAMED_MAX: usize = DETAILED_MAX + 256;

pub(super) struct ActivityRecorder {
    /// Whether there is a `recording`. It changes only under that lock.
    is_on: AtomicBool,
    recording: Mutex<Option<Recording>>,
    names: Names,
}

struct Recording {
    last_read: Instant,
    /// The start of the current period, and the mount's number of requests at that time.
    began: (Instant, u64),
    /// The encoded summary of the previous period.
    previous: Bytes,
    tallies: HashMap<Source, Arc<Tally>>,
    /// The process of each thread, which is expensive to find.
    processes: HashMap<u32, u32>,
}

/// The counters of one source.
struct Tally {
    requests: Arc<AtomicU64>,
    state: Mutex<TallyState>,
}

struct TallyState {
    usage: Usage,
    /// The calls in progress. Their waiting time has been added up to `settled`, so a call that hangs shows
    /// in every period.
    waiting: u64,
    settled: Instant,
}

impl TallyState {
    fn settle(&mut self, now: Instant) {
        let waited = now.saturating_duration_since(self.settled);
        self.usage.work.waiting_us += self.waiting * waited.as_micros() as u64;
        self.settled = self.settled.max(now);
    }
}

/// A recorded call. It counts as waiting until it is dropped.
pub(super) struct WatchedCall(Arc<Tally>);

impl WatchedCall {
    /// Returns the counter for the requests that the call causes.
    pub(super) fn requests(&self) -> Arc<AtomicU64> {
        self.0.requests.clone()
    }

    /// Ends a call that has transferred `bytes` of file data.
    pub(super) fn end(self, verb: Verb, bytes: u64) {
        let mut state = self.0.state.lock();
        match verb {
            Verb::Read => state.usage.work.read_bytes += bytes,
            Verb::Write => state.usage.work.written_bytes += bytes,
            _ => {}
        }
    }
}

impl Drop for WatchedCall {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        state.settle(Instant::now());
        state.waiting -= 1;
    }
}

impl ActivityRecorder {
    pub(super) fn new(view: &View) -> ActivityRecorder {
        ActivityRecorder::with(Names {
            inodes: view.inodes,
            dentries: view.dentries.clone(),
            places: view.places.clone(),
            entrances: view.entrances.clone(),
        })
    }

    fn with(names: Names) -> ActivityRecorder {
        ActivityRecorder {
            is_on: AtomicBool::new(false),
            recording: Mutex::new(None),
            names,
        }
    }

    /// Records the start of a call on `inode`, if somebody is watching.
    pub(super) fn begin(
        &self,
        verb: Verb,
        request: &Request,
        inode: INodeNo,
        now: Instant,
    ) -> Option<WatchedCall> {
        if !self.is_on.load(Ordering::Relaxed) {
            return None;
        }
        let process = self.process_of(request);
        let inode = self.names.plain(inode);
        let program = process.and_then(|process| {
            // This is read for every call, because a process changes its name when it executes a program.
            Some(Program {
                name: quorumfs_runtime::processes::name(process)?,
                uid: request.uid(),
            })
        });
        let source = Source {
            program,
            process,
            directory: Some(self.names.directory_of(verb, inode)),
        };
        self.record(source, inode, now)
    }

    fn process_of(&self, request: &Request) -> Option<u32> {
        let thread = Some(request.pid()).filter(|thread| *thread != 0)?;
        let known = self.recording.lock().as_ref()?.processes.get(&thread).copied();
        let process = known.unwrap_or_else(|| {
            let process = Credentials::of(request, OwnerMap::default()).process();
            if let Some(recording) = &mut *self.recording.lock()
                && recording.processes.len() < DETAILED_MAX
            {
                recording.processes.insert(thread, process);
            }
            process
        });
        (process != 0).then_some(process)
    }

    fn record(&self, mut source: Source, inode: INodeNo, now: Instant) -> Option<WatchedCall> {
        let mut recording = self.recording.lock();
        self.stop_if_unwatched(&mut recording, now);
        let tallies = &mut recording.as_mut()?.tallies;
        if tallies.len() >= DETAILED_MAX && !tallies.contains_key(&source) {
            source.process = None;
            source.directory = None;
            if tallies.len() >= NAMED_MAX && !tallies.contains_key(&source) {
                source.program = None;
            }
        }
        let tally = tallies.entry(source).or_insert_with(|| {
            Arc::new(Tally {
                requests: Arc::default(),
                state: Mutex::new(TallyState {
                    usage: Usage {
                        work: Work::default(),
                        only: Some(inode),
                    },
                    waiting: 0,
                    settled: now,
                }),
            })
        });
        let mut state = tally.state.lock();
        state.settle(now);
        state.waiting += 1;
        state.usage.work.calls += 1;
        state.usage.only.take_if(|only| *only != inode);
        Some(WatchedCall(tally.clone()))
    }

    fn stop_if_unwatched(&self, recording: &mut Option<Recording>, now: Instant) {
        let is_unwatched =
            |recording: &mut Recording| now.saturating_duration_since(recording.last_read) > IDLE_MAX;
        if recording.take_if(is_unwatched).is_some() {
            self.is_on.store(false, Ordering::Relaxed);
        }
    }

    /// Returns the value of the attribute, and starts or continues the recording. The mount has sent
    /// `requests` so far.
    pub(super) fn read(&self, now: Instant, requests: u64) -> Bytes {
        let mut recording = self.recording.lock();
        self.stop_if_unwatched(&mut recording, now);
        let recording = recording.get_or_insert_with(|| Recording {
            last_read: now,
            began: (now, requests),
            previous: summary::encode(Activity::default()),
            tallies: HashMap::new(),
            processes: HashMap::new(),
        });
        self.is_on.store(true, Ordering::Relaxed);
        recording.last_read = now;
        let period = now.saturating_duration_since(recording.began.0);
        if period >= PERIOD_MIN {
            let usages = recording.take_usages(now);
            let attributed = usages.iter().map(|(_, usage)| usage.work.requests).sum();
            recording.previous = summary::encode(Activity {
                period_ms: period.as_millis() as u64,
                background_requests: requests
                    .saturating_sub(recording.began.1)
                    .saturating_sub(attributed),
                programs: summary::programs(usages, &self.names),
            });
            recording.began = (now, requests);
        }
        recording.previous.clone()
    }
}

impl Recording {
    /// Returns the work of the period that ends `now`. Only the sources whose calls or tasks are still
    /// running stay in the table.
    fn take_usages(&mut self, now: Instant) -> Vec<(Source, Usage)> {
        let mut usages = Vec::new();
        self.processes.clear();
        self.tallies.retain(|source, tally| {
            let mut state = tally.state.lock();
            let is_in_use = state.waiting > 0 || Arc::strong_count(&tally.requests) > 1;
            state.settle(now);
            let work = Work {
                requests: tally.requests.swap(0, Ordering::Relaxed),
                ..std::mem::take(&mut state.usage.work)
            };
            if work != Work::default() {
                usages.push((source.clone(), Usage { work, ..state.usage }));
            }
            is_in_use
        });
        usages
    }
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::InodeNumber;
    use quorumfs_proto::limits::XATTR_VALUE_BYTES_MAX;

    use super::super::inode_map::InodeMap;
    use super::super::places::Places;
    use super::*;

    fn recorder() -> ActivityRecorder {
        ActivityRecorder::with(Names {
            inodes: InodeMap::new(InodeNumber::ROOT),
            dentries: Arc::default(),
            places: Arc::new(Places::new(Default::default())),
            entrances: Arc::default(),
        })
    }

    fn source(name: &str, process: u32, directory: u64) -> Source {
        Source {
            program: Some(Program {
                name: name.to_string(),
                uid: Some(7),
            }),
            process: Some(process),
            directory: Some(INodeNo(directory)),
        }
    }

    fn read(recorder: &ActivityRecorder, now: Instant, requests: u64) -> Activity {
        let value = recorder.read(now, requests);
        assert!(value.len() <= XATTR_VALUE_BYTES_MAX);
        serde_json::from_slice(&value).unwrap()
    }

    #[test]
    fn recording_needs_a_watcher() {
        let recorder = recorder();
        let began = Instant::now();
        let call = |at| recorder.record(source("cp", 1, 1), INodeNo(1), at).is_some();
        assert!(!call(began));
        assert_eq!(read(&recorder, began, 0), Activity::default());
        assert!(call(began + IDLE_MAX));
        assert!(!call(began + 2 * IDLE_MAX));
        assert!(!recorder.is_on.load(Ordering::Relaxed) && recorder.recording.lock().is_none());
    }

    #[test]
    fn hanging_call_shows_in_every_period() {
        let recorder = recorder();
        let began = Instant::now();
        read(&recorder, began, 10);
        let call = recorder.record(source("cp", 1, 1), INodeNo(1), began).unwrap();
        call.requests().fetch_add(2, Ordering::Relaxed);
        let first = read(&recorder, began + PERIOD_MIN, 15);
        assert_eq!(
            (first.programs[0].work.requests, first.background_requests),
            (2, 3)
        );
        assert_eq!(
            read(&recorder, began + PERIOD_MIN, 15),
            first,
            "for a second watcher"
        );
        let work = read(&recorder, began + 3 * PERIOD_MIN, 15).programs[0].work;
        assert_eq!((work.calls, work.waiting_us), (0, 2_000_000));
        drop(call);
        assert_eq!(read(&recorder, began + 4 * PERIOD_MIN, 15).programs, []);
    }

    #[test]
    fn summary_names_trees_and_files() {
        let recorder = recorder();
        let began = Instant::now();
        for (parent, name, inode) in [(1, "src", 2), (2, "a", 3), (2, "b", 4), (4, "log", 5)] {
            recorder
                .names
                .dentries
                .record(INodeNo(parent), name.as_bytes(), INodeNo(inode));
        }
        read(&recorder, began, 0);
        for (name, process, directory, inode, calls) in [
            ("grep", 10, 1, 1, 2),
            ("grep", 10, 3, 3, 4),
            ("grep", 11, 4, 4, 4),
            ("grep", 11, 4, 5, 4),
            ("tee", 12, 4, 5, 3),
            ("lost", 13, 99, 99, 1),
        ] {
            for _ in 0..calls {
                recorder.record(source(name, process, directory), INodeNo(inode), began);
            }
        }
        let programs = read(&recorder, began + PERIOD_MIN, 0).programs;
        let [grep, tee, lost] = &programs[..] else {
            panic!("{programs:?}");
        };
        assert_eq!((grep.pid, grep.processes, grep.work.calls), (Some(11), 2, 14));
        assert_eq!(grep.directory.as_deref(), Some("/src"));
        assert_eq!(
            Vec::from_iter(grep.paths.iter().map(|row| &row.path)),
            ["/src/b", "/src/a", "/"]
        );
        assert_eq!([&tee.paths[0].path, &lost.paths[0].path], ["/src/b/log", "…"]);
    }

    #[test]
    fn table_and_report_are_bounded() {
        let recorder = recorder();
        let began = Instant::now();
        read(&recorder, began, 0);
        for number in 2..10_000 {
            // The directories form long chains of names that JSON must escape.
            recorder
                .names
                .dentries
                .record(INodeNo(number - 1), &[1; 255], INodeNo(number));
            let name = (number / 4).to_string();
            recorder.record(source(&name, 1, number), INodeNo(number), began);
        }
        assert_eq!(
            recorder.recording.lock().as_ref().unwrap().tallies.len(),
            NAMED_MAX + 1
        );
        let programs = read(&recorder, began + PERIOD_MIN, 0).programs;
        assert!(programs[0].name.is_none() && programs[0].work.calls > 4000);
        assert!(programs[1].name.is_some());
    }
}
