//! Stores the credential of the node's own session in the data directory, so that the next process can end the session after a crash.
//!
//! The file holds the session and its 32 secret bytes in the versioned encoding. It is removed when the session is closed cleanly.

use std::path::Path;
use std::time::Duration;

use quorumfs_client::Client;
use quorumfs_proto::codec;
use quorumfs_runtime::atomic_file::{self, Flush, PRIVATE};
use tracing::warn;

/// File with the session's ID and secret.
const SESSION_FILE: &str = "session";
/// Interval between checks for a new session.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Ends the session of the previous process, which must have exited because this process holds the directory lock. Then keeps the
/// current session's credential on disk for the next process. Never returns.
pub async fn keep(directory: &Path, client: Client) {
    let file = &directory.join(SESSION_FILE);
    match std::fs::read(file).ok().as_deref().map(codec::decode) {
        Some(Ok(predecessor)) => client.end_predecessor(predecessor).await,
        Some(Err(error)) => {
            warn!(%error, file = %file.display(), "cannot read the last session of this node; it will expire")
        }
        None => {}
    }
    let mut kept = None;
    loop {
        let generation = client.generation();
        if kept != Some(generation) {
            match atomic_file::replace(
                file,
                &codec::encode(&client.credential()),
                PRIVATE,
                Flush::Nothing,
            ) {
                Ok(()) => kept = Some(generation),
                Err(error) => {
                    warn!(%error, file = %file.display(), "cannot store the session's secret; after a restart the session will be left to expire")
                }
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Removes the file, because the session was ended.
pub fn forget(directory: &Path) {
    // A leftover file is harmless: the next process just tries to end the session again.
    let _ = std::fs::remove_file(directory.join(SESSION_FILE));
}
