//! Serves stat(2) and statfs(2). For the root, [`super::known_root`] answers them during an outage.
//!
//! umount(8) makes both calls on the mount point, and uses the mount table instead if they fail. They fail
//! for that program alone:
//! - statfs(2) always, because it reports the type `fuse` without the subtype, and umount(8) would then skip
//!   the unmount helper.
//! - stat(2) if it is slow, so that a mount with nothing to commit can be unmounted without a quorum.

use std::time::Duration;

use fuser::{Errno, INodeNo, ReplyStatfs, Request};
use quorumfs_fs::Reader;
use quorumfs_proto::{Attributes, FsError};

use super::adapter::{FuseAdapter, Refuse};
use super::known_root::Answer;
use super::replies::{View, reply_space};
use super::system_call;
use crate::statistics::Verb;

/// The time for which umount(8) waits for each of its calls.
const UMOUNT_WAIT: Duration = Duration::from_secs(1);

impl FuseAdapter {
    /// Serves stat(2) and statx(2).
    pub(super) fn get_attributes<Reply: Refuse>(
        &self,
        request: &Request,
        reply: Reply,
        inode: INodeNo,
        respond: fn(&View, Reply, &Attributes, Duration),
    ) {
        let is_root = inode == INodeNo::ROOT;
        let thread = request.pid();
        if self.probe_threads.lock().contains(&thread) {
            let file = self.cluster_inode(inode).ok();
            return match file.and_then(|file| self.filesystem.pages().present_shrunk(file)) {
                Some(attributes) => respond(&self.view, reply, &attributes, Duration::ZERO),
                None => reply.refuse(Errno::EAGAIN),
            };
        }
        let call = (Verb::GetAttributes, request, inode, reply);
        let inode = self.cluster_inode(inode);
        let root = is_root.then(|| self.view.root.clone());
        let view = self.view.clone();
        self.serve(
            call,
            move |fs| async move {
                match root {
                    Some(root) => unless_umount_waits(thread, Box::pin(root.attributes(&fs, thread))).await,
                    None => {
                        let attributes = fs.attributes(inode?, None).await?;
                        fs.pages().prepare_smaller_size(&attributes, Reader(thread)).await;
                        Ok(Answer::Current(attributes))
                    }
                }
            },
            move |reply, answer| match answer {
                Answer::Current(attributes) => {
                    let replying = view.caches.begin_reply();
                    view.acls.note_forgotten(&attributes);
                    respond(&view, reply, &attributes, replying.keep_attributes(&attributes));
                }
                Answer::Provisional(attributes) => respond(&view, reply, &attributes, Duration::ZERO),
            },
        );
    }

    /// Serves statfs(2).
    pub(super) fn get_space(&self, request: &Request, inode: INodeNo, reply: ReplyStatfs) {
        let is_root = inode == INodeNo::ROOT;
        let thread = request.pid();
        let call = (Verb::Space, request, inode, reply);
        let root = self.view.root.clone();
        let inode = self.cluster_inode(inode);
        self.serve(
            call,
            move |fs| async move {
                if is_root && is_umount_probing(thread).await {
                    // The commit helps if the unmount helper is not installed.
                    let committed = fs.write_back().drain_queue();
                    return Err(tokio::time::timeout(UMOUNT_WAIT, committed)
                        .await
                        .map_or(FsError::TimedOut, |()| FsError::NotSupported));
                }
                let query = async {
                    if is_root {
                        root.space(&fs, thread).await
                    } else {
                        fs.free_space(inode?).await
                    }
                };
                unless_umount_waits(thread, Box::pin(query)).await
            },
            reply_space,
        );
    }
}

/// Runs `query`, which must be safe to drop. Fails with [`FsError::TimedOut`] if it is slow and `thread`
/// belongs to umount(8).
async fn unless_umount_waits<T>(
    thread: u32,
    mut query: impl Future<Output = Result<T, FsError>> + Unpin,
) -> Result<T, FsError> {
    if let Ok(done) = tokio::time::timeout(UMOUNT_WAIT, &mut query).await {
        return done;
    }
    if is_umount_probing(thread).await {
        return Err(FsError::TimedOut);
    }
    query.await
}

/// Whether `thread` belongs to umount(8), and is not already unmounting a filesystem further down the tree.
async fn is_umount_probing(thread: u32) -> bool {
    let looking = quorumfs_runtime::blocking(move || {
        let is_unmounting =
            || matches!(system_call::of_thread(thread), Ok(Some(call)) if call.number == libc::SYS_umount2);
        quorumfs_runtime::processes::name(thread).is_some_and(|name| name == "umount") && !is_unmounting()
    });
    looking.await.unwrap_or(false)
}
