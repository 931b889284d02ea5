//! Test settings from the environment, such as binary locations and test sizes, and functions that wait for
//! conditions.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::time::Duration;

use crate::stopwatch::Stopwatch;

/// The poll interval of [`wait_until`]. It grows during a long wait, because each poll may start a process.
const POLL_INTERVAL_MIN: Duration = Duration::from_millis(20);
const POLL_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// The directory that cargo built this test into: `target/debug` or `target/release`.
fn profile_directory() -> PathBuf {
    let exe = std::env::current_exe().expect("path of the test binary");
    // Tests lie in `build/PACKAGE/HASH/out`, and programs in the directory itself.
    let folder = exe.parent().expect("a binary lies in a folder");
    let levels = if folder.ends_with("out") { 4 } else { 0 };
    let profile = folder.ancestors().nth(levels);
    profile.expect("Cargo's layout").to_path_buf()
}

/// Cargo's target directory.
pub fn target_directory() -> PathBuf {
    let profile = profile_directory();
    profile.parent().map(Path::to_path_buf).unwrap_or(profile)
}

/// The top of the source tree.
pub fn workspace_directory() -> PathBuf {
    let here = Path::new(env!("CARGO_MANIFEST_DIR"));
    here.parent().expect("tests/ lies in the workspace").to_path_buf()
}

/// Returns the path of the workspace binary `name`. It is built once per test process, unless
/// `QUORUMFS_BIN_DIR` is set.
pub fn binary(name: &str) -> PathBuf {
    static DIRECTORY: OnceLock<PathBuf> = OnceLock::new();
    let folder = DIRECTORY.get_or_init(|| match std::env::var_os("QUORUMFS_BIN_DIR") {
        Some(folder) => PathBuf::from(folder),
        None => {
            let folder = profile_directory();
            let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
            cargo
                .current_dir(workspace_directory())
                // The test runner sets this variable. Passing it on would rerun the build scripts that read
                // it, and rebuild their dependents.
                .env_remove("CARGO_MANIFEST_DIR")
                .args(["build", "--quiet", "--target-dir"])
                .arg(target_directory());
            if folder.ends_with("release") {
                cargo.arg("--release");
            }
            let status = cargo.status().expect("run cargo build");
            assert!(status.success(), "the programs under test do not build");
            folder
        }
    });
    let path = folder.join(name);
    assert!(path.is_file(), "{} is missing: cargo build", path.display());
    path
}

/// The binary `name` of the release at `commit`.
pub fn earlier_binary(commit: &str, name: &str) -> PathBuf {
    let path = target_directory().join("earlier").join(commit).join(name);
    assert!(
        path.is_file(),
        "{} is missing: scripts/earlier.sh {commit}",
        path.display()
    );
    path
}

/// Scales the size `full` by `QUORUMFS_TEST_SCALE` (default 0.25).
pub fn scaled(full: u64) -> u64 {
    let scale: f64 = match std::env::var("QUORUMFS_TEST_SCALE") {
        Ok(text) => text.parse().expect("QUORUMFS_TEST_SCALE is a number"),
        Err(_) => 0.25,
    };
    assert!(scale > 0.0 && scale <= 1.0, "QUORUMFS_TEST_SCALE lies in (0, 1]");
    ((full as f64) * scale) as u64
}

/// An operation that takes this long is hung, however busy the machine is. Tests print their timings but
/// compare them only with this limit, so that they do not depend on the machine's speed.
pub const HANG: Duration = Duration::from_secs(60);

/// Maximum pause that a failover may cause (P6): `QUORUMFS_TEST_PAUSE_MAX_MS` if set, otherwise [`HANG`]. An
/// idle machine meets a limit of 3 s.
pub fn pause_max() -> Duration {
    std::env::var("QUORUMFS_TEST_PAUSE_MAX_MS").map_or(HANG, |text| {
        Duration::from_millis(text.parse().expect("QUORUMFS_TEST_PAUSE_MAX_MS is a number"))
    })
}

/// Polls `look` until it returns a value. Panics with `what` after `limit` or [`HANG`], whichever is longer,
/// measured by a [`Stopwatch`].
#[track_caller]
pub fn wait_until<T>(what: &str, limit: Duration, look: impl FnMut() -> Option<T>) -> T {
    wait_within(what, limit.max(HANG), look)
}

/// Like [`wait_until`], but enforces `limit` exactly. Use it when the event would also happen later for
/// another reason.
#[track_caller]
pub fn wait_within<T>(what: &str, limit: Duration, mut look: impl FnMut() -> Option<T>) -> T {
    let start = Stopwatch::start();
    loop {
        if let Some(found) = look() {
            return found;
        }
        assert!(start.elapsed() < limit, "waited {limit:?} in vain: {what}");
        std::thread::sleep((start.elapsed() / 20).clamp(POLL_INTERVAL_MIN, POLL_INTERVAL_MAX));
    }
}

/// Like [`wait_until`], for a boolean condition.
#[track_caller]
pub fn wait_for(what: &str, limit: Duration, mut look: impl FnMut() -> bool) {
    wait_until(what, limit, || look().then_some(()));
}

/// Finds a tool that `scripts/test.sh` installed or that is in the PATH. Returns `None` if it is missing and
/// not required.
pub fn tool(name: &str) -> Option<PathBuf> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let mut folders = vec![target_directory().join("tools/bin")];
    folders.extend(std::env::split_paths(&path));
    let found = folders
        .into_iter()
        .map(|folder| folder.join(name))
        .find(|path| path.is_file());
    if found.is_none() {
        let required = std::env::var("QUORUMFS_TEST_TOOLS").is_ok_and(|value| value == "required");
        assert!(!required, "{name} is missing: scripts/test.sh installs it");
        eprintln!("SKIPPED: {name} is missing: scripts/test.sh installs it");
    }
    found
}

/// Runs a closure when dropped, even during a panic. Use it to stop a background thread that would keep a
/// failed test from ending.
#[derive(Debug)]
pub struct Finally<F: FnMut()>(pub F);

impl<F: FnMut()> Drop for Finally<F> {
    fn drop(&mut self) {
        (self.0)();
    }
}
