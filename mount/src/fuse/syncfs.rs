//! Recognizes the open that precedes syncfs(2), for kernels that do not forward that call.
//!
//! The flags cannot tell, because Python, Java, Go and SQLite open directories as `sync -f` does. The caller
//! decides. Invariants:
//! - `/proc` is read only for an open with suitable flags, and only while changes are pending.
//! - No other visible program waits for a commit, or causes one.
//! - A recognized open succeeds only when the changes are committed or saved.

use std::sync::Arc;
use std::time::Duration;

use fuser::Request;
use quorumfs_fs::interrupt::interruptible;
use quorumfs_fs::{Filesystem, Safety};
use quorumfs_proto::FsError;
use quorumfs_runtime::{blocking, processes};

use super::adapter::AdapterSlot;
use crate::sync_listener::COMMIT_TIME_MAX;

/// The names of sync(1). Ubuntu calls GNU's `gnusync`.
const SYNC: [&str; 2] = ["sync", "gnusync"];
/// Programs that run the command in their first argument.
const MULTI_CALL: [&str; 2] = ["busybox", "coreutils"];
/// The programs of rpm, dnf and PostgreSQL that can call syncfs(2), cut to the 15 bytes of a thread's name.
const OTHER_CALLERS: [&str; 17] = [
    "rpm",
    "dnf",
    "dnf-3",
    "dnf4",
    "dnf5",
    "dnf-automatic",
    "microdnf",
    "yum",
    "postgres",
    "postmaster",
    "initdb",
    "pg_basebackup",
    "pg_checksums",
    "pg_combinebacku",
    "pg_dump",
    "pg_rewind",
    "pg_upgrade",
];

/// How long a caller that may have another purpose waits for the commit before the changes are saved instead.
/// PostgreSQL opens directories at each checkpoint, which must not wait for a long upload.
const UNCERTAIN_TIME_MAX: Duration = Duration::from_secs(2);

/// What a request opens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Opening {
    File,
    Directory,
}

/// An open whose flags are those of a program that is about to call syncfs(2).
#[derive(Clone, Copy, Debug)]
pub(super) struct Candidate {
    thread: u32,
    opening: Opening,
    is_nonblocking: bool,
}

impl AdapterSlot {
    pub(super) fn syncfs_candidate(
        &self,
        request: &Request,
        opening: Opening,
        flags: i32,
    ) -> Option<Candidate> {
        Candidate::of(request.pid(), opening, flags).filter(|_| !self.capabilities.has_syncfs)
    }
}

impl Candidate {
    fn of(thread: u32, opening: Opening, flags: i32) -> Option<Candidate> {
        let is_nonblocking = flags & libc::O_NONBLOCK != 0;
        // These flags show a program that walks a tree.
        let walks = flags & (libc::O_DIRECTORY | libc::O_NOFOLLOW) != 0;
        (!walks && (is_nonblocking || opening == Opening::Directory)).then_some(Candidate {
            thread,
            opening,
            is_nonblocking,
        })
    }

    /// Commits or saves all changes if the caller is about to call syncfs(2).
    pub(super) async fn serve(self, fs: &Arc<Filesystem>) -> Result<(), FsError> {
        if fs.write_back().safety() == Safety::InMemory
            && let Some(limit) = self.commit_time_max().await
        {
            interruptible(fs.make_safe(limit)).await
        } else {
            Ok(())
        }
    }

    /// Returns how long the caller waits for the commit, or `None` if it needs none.
    async fn commit_time_max(self) -> Option<Duration> {
        let is_directory = self.opening == Opening::Directory;
        let Some(name) = processes::name(self.thread) else {
            // The caller is in another PID namespace, or hidden. It may be `sync -f DIRECTORY`.
            return (is_directory && self.is_nonblocking).then_some(UNCERTAIN_TIME_MAX);
        };
        if SYNC.contains(&&*name) || MULTI_CALL.contains(&&*name) {
            // Reading the arguments may wait for a request, so it must not run on a runtime thread.
            let arguments = blocking(move || processes::arguments(self.thread)).await;
            is_sync_of_filesystem(&name, &arguments.unwrap_or_default()).then_some(COMMIT_TIME_MAX)
        } else {
            (is_directory && OTHER_CALLERS.contains(&&*name)).then_some(UNCERTAIN_TIME_MAX)
        }
    }
}

/// Whether the program `name` with this command line is `sync -f`. Without that option, it calls fsync(2).
fn is_sync_of_filesystem(name: &str, arguments: &[String]) -> bool {
    let is_sync = SYNC.contains(&name) || arguments.get(1).is_some_and(|command| command == "sync");
    let mut options = arguments.iter().skip(1).take_while(|word| *word != "--");
    is_sync && (arguments.is_empty() || options.any(|word| selects_filesystem(word)))
}

fn selects_filesystem(word: &str) -> bool {
    match word.strip_prefix("--") {
        Some(abbreviation) => "file-system".starts_with(abbreviation),
        None => word.starts_with('-') && word.contains('f'),
    }
}

#[cfg(test)]
mod tests {
    use libc::{O_DIRECTORY, O_NOFOLLOW, O_NONBLOCK, O_RDONLY, O_RDWR, O_WRONLY};

    use super::*;

    #[test]
    fn only_the_option_selects_the_filesystem() {
        for (name, line, expected) in [
            ("sync", "sync -f file", true),
            ("sync", "/bin/sync file --file-system", true),
            ("sync", "sync --file .", true),
            ("gnusync", "gnusync -f .", true),
            ("busybox", "busybox sync -f .", true),
            (
                "sync",
                "coreutils --coreutils-prog-shebang=sync /bin/sync -f .",
                true,
            ),
            ("sync", "", true),
            ("sync", "sync file", false),
            ("sync", "sync -d --data file", false),
            ("sync", "sync -- -f", false),
            ("busybox", "busybox tail -f sync", false),
            ("busybox", "", false),
        ] {
            let arguments: Vec<String> = line.split_whitespace().map(String::from).collect();
            assert_eq!(is_sync_of_filesystem(name, &arguments), expected, "{line}");
        }
    }

    #[test]
    fn ordinary_opens_are_no_candidates() {
        for (opening, flags, expected) in [
            (Opening::File, O_RDONLY, false),
            (Opening::File, O_RDWR, false),
            (Opening::File, O_NONBLOCK | O_NOFOLLOW, false),
            (Opening::File, O_NONBLOCK, true),
            (Opening::File, O_NONBLOCK | O_WRONLY, true),
            (Opening::Directory, O_NONBLOCK | O_DIRECTORY, false),
            (Opening::Directory, O_RDONLY, true),
        ] {
            let candidate = Candidate::of(1, opening, flags);
            assert_eq!(candidate.is_some(), expected, "{opening:?} {flags:o}");
        }
    }

    #[tokio::test]
    async fn hidden_caller_is_judged_by_its_flags() {
        for (opening, flags, expected) in [
            (Opening::Directory, O_NONBLOCK, true),
            (Opening::Directory, O_RDONLY, false),
            (Opening::File, O_NONBLOCK, false),
        ] {
            let limit = Candidate::of(0, opening, flags).unwrap().commit_time_max().await;
            assert_eq!(limit.is_some(), expected, "{opening:?} {flags:o}");
        }
    }
}
