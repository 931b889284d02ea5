//! Commits the queue that an earlier process has saved, or stores its data among the recovered files.
//!
//! A replay is the return of the earlier mount. It has a client and a filesystem of its own, with the
//! identity of that mount, so fences hold. It restores the queue, the dirty files and their writers as they
//! were at the end of a tenure, and the usual validation and rejections decide every conflict.
//!
//! Invariant: nothing is applied in place before the cluster has let the replay resume the saved sessions,
//! which it does for one copy of a queue only.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use quorumfs_client::{Client, ClientOptions, ConnectError};
use quorumfs_proto::command::Predecessor;
use quorumfs_proto::{FsError, InodeNumber};
use quorumfs_runtime::saved_queues::SavedQueue;
use quorumfs_runtime::{Tasks, blocking};
use tokio::sync::Notify;

use super::Filesystem;
use crate::write_back::RETRY_PAUSE;
use crate::write_back::queue_file::Reading;
use crate::write_back::saved::Saving;
use crate::write_back::saved_directory::Directory;
use crate::{Durability, FsOptions, Synchronous};

/// How long a new mount waits for an unmounted process that is still committing the same queue.
const PREDECESSOR_WAIT: Duration = Duration::from_secs(15);

const FENCED: &str = "an administrator has fenced their mount";

impl Filesystem {
    /// Commits the saved queues of the earlier mounts in this one's place, oldest first, with clients that
    /// have these `options`. Returns when that is done, or when a queue must wait, for example for space. The
    /// work then continues in the background.
    ///
    /// This filesystem must exist meanwhile, because the leader asks every mount about late removals.
    #[quorumfs_macros::compiled_once]
    pub async fn replay_saved_queues(&self, options: ClientOptions) {
        let own = &self.mount.options;
        if let Some(saving) = own.saving.clone() {
            replay_all(saving, own.root, options).await;
        }
    }
}

async fn replay_all(saving: Saving, root: InodeNumber, options: ClientOptions) {
    let must_wait = Arc::new(Notify::new());
    let waits = Arc::clone(&must_wait);
    let replaying = quorumfs_runtime::spawn(async move {
        let location = saving.location.clone();
        let all = blocking(move || SavedQueue::all_in(&location)).await;
        for saved in all.unwrap_or_default() {
            let is_own = saved.awaits(&saving.mount_point, &saving.credential);
            if !is_own && saved.mount_point == saving.mount_point {
                note_foreign(&saved.path);
            }
            if is_own && let Err(error) = Box::pin(replay(&saved.path, &saving, root, &options, &waits)).await
            {
                tracing::error!(directory = %saved.path.display(), "cannot commit saved changes, which stay there: {error:#}");
            }
        }
    });
    tokio::select! {
        _ = replaying => {}
        () = must_wait.notified() => tracing::warn!("saved changes are committed in the background, and appear later"),
    }
}

fn note_foreign(path: &Path) {
    tracing::warn!(
        directory = %path.display(),
        "this mount lacks the saved changes of an earlier one on this mount point, which it may not commit; see `quorumfs status`"
    );
}

/// Locks and reads a saved queue. Returns `None` if there is none any more.
async fn open(path: &Path) -> anyhow::Result<Option<(Directory, Reading)>> {
    let path = path.to_owned();
    let opening = blocking(move || {
        let directory = match Directory::lock(&path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            locked => locked?,
        };
        Ok(directory.read()?.map(|reading| (directory, reading)))
    });
    opening.await?
}

fn is_in_use(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref::<std::io::Error>();
    cause.is_some_and(|cause| cause.kind() == ErrorKind::WouldBlock)
}

async fn replay(
    path: &Path,
    saving: &Saving,
    root: InodeNumber,
    options: &ClientOptions,
    must_wait: &Notify,
) -> anyhow::Result<()> {
    let began = Instant::now();
    let (directory, reading) = loop {
        match open(path).await {
            Ok(Some(opened)) => break opened,
            Ok(None) => {
                let path = path.to_owned();
                // The next mount removes what stays of the debris.
                let _ = blocking(move || Directory::lock(&path)?.remove()).await;
                return Ok(());
            }
            Err(error) if !is_in_use(&error) => return Err(error),
            Err(_) if began.elapsed() > PREDECESSOR_WAIT => must_wait.notify_one(),
            Err(_) => {}
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    };
    let refuse = async |directory: Directory, reason| Ok(blocking(move || directory.refuse(reason)).await?);
    let Reading::Intact(mut contents) = reading else {
        return refuse(directory, "their file on the local disk is damaged").await;
    };
    if (contents.cluster, contents.root) != (saving.cluster, root) {
        // Without a token, another filesystem may just be using the mount point for a while.
        return match saving.credential.is_empty() {
            true => {
                note_foreign(path);
                Ok(())
            }
            false => {
                refuse(
                    directory,
                    "their cluster was recovered, or their directory was replaced",
                )
                .await
            }
        };
    }
    let mount = contents.client.in_this_process();
    let tasks = Arc::new(Tasks::default());
    let connecting = Client::connect(ClientOptions {
        client: mount.clone(),
        cluster: Some(saving.cluster),
        call_timeout: None,
        connect_timeout: Duration::MAX,
        tasks: tasks.clone(),
        ..options.clone()
    });
    let client = match connecting.await {
        Err(ConnectError::Fenced) => {
            return refuse(directory, FENCED).await;
        }
        connected => connected?,
    };
    let options = FsOptions {
        // Applications rely on all of it, so rejected data must be saved. Write leases would block others
        // while the queue waits for space.
        durability: Durability::Fsync,
        synchronous: Synchronous::Directories,
        root,
        saving: Some(Saving {
            client: mount,
            ..saving.clone()
        }),
        ..FsOptions::default()
    };
    let filesystem = Filesystem::with_leases(client.clone(), options, &tasks);
    let write_back = filesystem.write_back();
    tracing::info!(directory = %path.display(), "committing the changes that an earlier mount has saved");
    let progress = &mut contents.progress;
    for Predecessor { session, .. } in &progress.sessions {
        if !progress.lockers.contains(session) {
            progress.lockers.push(*session);
        }
    }
    write_back.adopt(directory, contents.progress.clone());
    let refusal = loop {
        match client.resume(contents.progress.sessions.clone()).await {
            Ok(()) => break None,
            Err(FsError::NoSpace) => must_wait.notify_one(),
            Err(FsError::NotPermitted) => break Some(FENCED),
            Err(FsError::Exists) => {
                break Some("their mount or a copy of it has gone on since they were saved");
            }
            Err(FsError::Stale | FsError::TooBig) => {
                break Some("the cluster no longer remembers their mount");
            }
            Err(error) => return Err(error.into()),
        }
        tokio::time::sleep(RETRY_PAUSE).await;
    };
    match refusal {
        Some(reason) => {
            let write_back = Arc::clone(write_back);
            blocking(move || write_back.refuse_save(reason)).await?;
        }
        None => write_back.return_with(&client, contents).await?,
    }
    while write_back.has_save() {
        // Rejections are logged, and show in the cluster's status.
        let committed = filesystem.commit_all().await;
        write_back.tidy_save().await;
        if write_back.has_save() {
            if committed.is_err_and(|error| !error.is_undecided()) {
                must_wait.notify_one();
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
    // After a save was kept, the rest is still to be committed.
    let _logged = filesystem.commit_all().await;
    client.close().await;
    Ok(())
}

/// The result of [`recover_saved_queue`].
#[derive(Debug)]
pub struct RecoveredQueue {
    /// The path of each stored file, followed by what it lacks.
    pub files: Vec<String>,
    /// Whether the queue stays on the disk, because some of its data is damaged.
    pub is_kept: bool,
}

/// Stores the data of the saved queue in `path` among the recovered files that `client` can reach, and then
/// removes the queue, unless some of its data is damaged.
#[quorumfs_macros::compiled_once]
pub async fn recover_saved_queue(path: &Path, client: Client) -> anyhow::Result<RecoveredQueue> {
    let (directory, reading) = match open(path).await {
        Ok(opened) => opened.context("it is no saved queue; `quorumfs status` lists them")?,
        Err(error) if is_in_use(&error) => {
            bail!("a mount process is still trying to commit it; wait, or stop that process")
        }
        Err(error) => return Err(error),
    };
    let (contents, damage) = match reading {
        Reading::Intact(contents) => (contents, BTreeMap::new()),
        Reading::Damaged(contents, damage) => (contents, damage),
        Reading::Destroyed => {
            bail!("it is too damaged to tell which files it has; copy out what you can read, and remove it")
        }
    };
    let is_kept = !damage.is_empty();
    let is_same_cluster = contents.cluster == client.cluster();
    let filesystem = Filesystem::new(client, FsOptions::default(), &Arc::default());
    let files = filesystem
        .write_back()
        .store_all(&contents, damage, is_same_cluster)
        .await?;
    if is_kept {
        // Most bytes of a damaged block are usually right, and this is their only copy.
        blocking(move || directory.refuse(quorumfs_runtime::saved_queues::SALVAGED)).await?;
    } else {
        blocking(move || directory.remove()).await??;
    }
    Ok(RecoveredQueue { files, is_kept })
}
