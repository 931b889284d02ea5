//! A file of hints that let a process find its cluster after a restart. Each line has a key and its values,
//! separated by spaces.
//!
//! Invariants: no caller waits for the disk. The file is replaced atomically, and only when a value has
//! changed. A missing, damaged or unwritable file costs only the hints.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use parking_lot::Mutex;
use quorumfs_runtime::atomic_file::{self, Flush, ORDINARY};

/// The hints of this process.
#[derive(Debug)]
pub struct AddressFile {
    state: Mutex<State>,
}

#[derive(Debug)]
struct State {
    lines: BTreeMap<String, BTreeSet<String>>,
    path: Option<PathBuf>,
    is_unsaved: bool,
    is_saving: bool,
}

impl AddressFile {
    pub(crate) const fn new() -> AddressFile {
        AddressFile {
            state: Mutex::new(State {
                lines: BTreeMap::new(),
                path: None,
                is_unsaved: false,
                is_saving: false,
            }),
        }
    }

    pub(crate) fn load(&self, path: &Path) {
        for line in std::fs::read_to_string(path).unwrap_or_default().lines() {
            let mut words = line.split_whitespace().map(str::to_owned);
            if let Some(key) = words.next() {
                self.state
                    .lock()
                    .lines
                    .entry(key)
                    .or_insert_with(|| words.collect());
            }
        }
    }

    pub(crate) fn store_at(&'static self, path: &Path) {
        self.change(|state| state.path = Some(path.to_owned()));
    }

    /// Returns the values of `key`.
    pub fn get(&self, key: &str) -> BTreeSet<String> {
        self.state.lock().lines.get(key).cloned().unwrap_or_default()
    }

    /// Replaces the values of `key`. Keys that are not host names begin with `@`.
    pub fn set(&'static self, key: &str, values: BTreeSet<String>) {
        self.change(|state| {
            state.is_unsaved |= state.lines.get(key) != Some(&values);
            state.lines.insert(key.to_owned(), values);
        });
    }

    fn change(&'static self, change: impl FnOnce(&mut State)) {
        let mut state = self.state.lock();
        change(&mut state);
        if state.is_unsaved
            && !state.is_saving
            && let Some(path) = state.path.clone()
        {
            let thread = std::thread::Builder::new().name("resolver".into());
            state.is_saving = thread.spawn(move || self.save(&path)).is_ok();
        }
    }

    /// Writes until the file is current. After a failure, the next call of [`AddressFile::set`] tries again.
    fn save(&self, path: &Path) {
        let mut state = self.state.lock();
        while std::mem::take(&mut state.is_unsaved) {
            let mut text = String::new();
            for (key, values) in &state.lines {
                text += &format!("{key} {}\n", Vec::from_iter(values.iter().cloned()).join(" "));
            }
            let replace = || atomic_file::replace(path, text.as_bytes(), ORDINARY, Flush::Contents);
            if parking_lot::MutexGuard::unlocked(&mut state, replace).is_err() {
                state.is_unsaved = true;
                break;
            }
        }
        state.is_saving = false;
    }
}
