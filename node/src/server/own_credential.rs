//! Stores the credential of the node's own session in the data directory, so that the next process can end
//! the session after a crash.
//!
//! The file holds the session and its 32 secret bytes in the versioned encoding. It is removed when the
//! session is closed cleanly.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context as _;
use quorumfs_client::Client;
use quorumfs_proto::codec;
use quorumfs_runtime::atomic_file::{self, Flush, PRIVATE};
use quorumfs_runtime::{Step, StepResult, Tasks};
use tracing::warn;

/// File with the session's ID and secret.
const SESSION_FILE: &str = "session";
/// Interval between checks for a new session.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Ends the session of the previous process, which must have exited because this process holds the directory
/// lock. Then keeps the current session's credential on disk for the next process.
pub fn start(tasks: &Arc<Tasks>, directory: &Path, client: Client) {
    tasks
        .worker(
            "session-credential",
            &Keeper {
                file: directory.join(SESSION_FILE),
                client,
            },
        )
        .now_and_every(POLL_INTERVAL)
        .start_with_state(keep);
}

#[derive(Clone)]
struct Keeper {
    file: PathBuf,
    client: Client,
}

#[derive(Default)]
struct Progress {
    has_begun: bool,
    /// The generation of the session in the file, once this process has written it.
    kept: Option<u64>,
}

async fn keep(keeper: Keeper, progress: &mut Progress) -> StepResult {
    let Keeper { file, client } = keeper;
    let Progress { has_begun, kept } = progress;
    if !std::mem::replace(has_begun, true)
        && let Ok(bytes) = std::fs::read(&file)
    {
        match codec::decode(&bytes) {
            Ok((session, secret)) => client.end_predecessor(session, secret).await,
            Err(error) => {
                warn!(%error, file = %file.display(), "cannot read the last session of this node; it will expire")
            }
        }
    }
    let generation = client.generation();
    if *kept != Some(generation) {
        atomic_file::replace(
            &file,
            &codec::encode(&client.credential()),
            PRIVATE,
            Flush::Nothing,
        )
        .context("cannot store the session's secret; after a restart the session will be left to expire")?;
        *kept = Some(generation);
    }
    Ok(Step::Idle)
}

/// Removes the file, because the session was ended.
pub fn forget(directory: &Path) {
    // A leftover file is harmless: the next process just tries to end the session again.
    let _ = std::fs::remove_file(directory.join(SESSION_FILE));
}
