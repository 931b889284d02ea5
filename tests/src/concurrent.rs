//! Concurrent workloads on shared files. They operate on directories and are independent of the cluster
//! behind them.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::random::Random;

/// Makes random changes on two mounts in turn, and asserts that the other mount sees each change immediately.
pub fn change_and_look(mounts: [&Path; 2]) {
    let mut random = Random::announced();
    for round in 0..200 {
        let here = mounts[round % 2];
        let there = mounts[(round + 1) % 2];
        let name = format!("entry-{}", random.below(20));
        let own = here.join(&name);
        let other = there.join(&name);
        // Fill the other mount's cache first, so that stale entries would be noticed.
        let before = other.symlink_metadata().ok();
        assert_eq!(
            before.is_some(),
            own.symlink_metadata().is_ok(),
            "round {round}: {name}"
        );
        match (before, random.below(3)) {
            (None, _) => {
                fs::write(&own, round.to_string()).expect("write");
                assert_eq!(
                    fs::read_to_string(&other).expect("read"),
                    round.to_string(),
                    "round {round}: {name}"
                );
            }
            (Some(_), 0) => {
                fs::remove_file(&own).expect("unlink");
                assert!(
                    other.symlink_metadata().is_err(),
                    "round {round}: {name} is removed"
                );
            }
            (Some(_), 1) => {
                let mode = 0o600 + (random.below(8) as u32) * 8;
                fs::set_permissions(&own, fs::Permissions::from_mode(mode)).expect("chmod");
                let seen = other.metadata().expect("stat").mode() & 0o777;
                assert_eq!(seen, mode, "round {round}: {name}");
            }
            (Some(_), _) => {
                let text = "x".repeat(random.below(100_000) as usize);
                fs::write(&own, &text).expect("write");
                assert!(
                    fs::read_to_string(&other).expect("read") == text,
                    "round {round}: {name} is rewritten"
                );
                let new = format!("renamed-{round}");
                fs::rename(&own, here.join(&new)).expect("rename");
                assert!(
                    other.symlink_metadata().is_err(),
                    "round {round}: {name} is renamed"
                );
                assert_eq!(
                    there.join(&new).metadata().expect("stat").len(),
                    text.len() as u64
                );
            }
        }
    }
}

/// Runs `other` repeatedly in `threads` threads while `calls` runs. Each invocation receives its iteration
/// count.
pub fn meanwhile(threads: usize, other: impl Fn(usize, usize) + Sync, calls: impl FnOnce()) {
    let stopped = AtomicBool::new(false);
    std::thread::scope(|scope| {
        for thread in 0..threads {
            let stopped = &stopped;
            let other = &other;
            scope.spawn(move || {
                let mut round = 0;
                while !stopped.load(Ordering::Relaxed) {
                    other(thread, round);
                    round += 1;
                }
            });
        }
        // Stop the threads even if `calls` panics.
        let done = std::panic::catch_unwind(std::panic::AssertUnwindSafe(calls));
        stopped.store(true, Ordering::Relaxed);
        if let Err(panic) = done {
            std::panic::resume_unwind(panic);
        }
    });
}
