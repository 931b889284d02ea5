//! Commits the writes that bypass the buffer. Those that arrive while a command is in flight share the next
//! one ([`crate::state::group`]).
//!
//! If the cluster rejects a group, for example at a quota, each member is sent again alone, so only those
//! fail that do not fit. If the outcome is unknown, all of them fail.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use quorumfs_client::Author;
use quorumfs_proto::FsError;
use quorumfs_proto::command::Privileges;

use super::{Committer, is_rejection};
use crate::Put;
use crate::handles::{OpenFile, WriteKind};
use crate::kernel::interrupt::{check_interrupted, interruptible, uninterruptible};
use crate::state::buffer::packs_of_all;
use crate::state::group::WaitingWrite;
use crate::write::send::{Part, Requester, Source};

impl Committer {
    /// Commits `data` at `offset`, after the earlier writes to the file.
    pub(super) async fn write_through(
        self: &Arc<Self>,
        file: &Arc<OpenFile<Put>>,
        offset: u64,
        data: Bytes,
        privileges: Privileges,
    ) -> Result<(), FsError> {
        let open_inode = &file.open_inode;
        let direct = self.begin_unbuffered(open_inode).await?;
        let own = Arc::new(WaitingWrite {
            file: Arc::clone(file),
            offset,
            data,
            privileges,
            author: Author::current(),
            after: direct.last,
            outcome: OnceLock::new(),
        });
        let _offer = open_inode.waiting_writes.offer(&own);
        let lock = self
            .write_back
            .within_call_time(|| open_inode.awaited(), open_inode.lock_commits())
            .await;
        if let Some(outcome) = own.outcome.get() {
            return *outcome;
        }
        let _lock = lock?;
        let committed = self.commit_earlier(open_inode, &direct).await?;
        check_interrupted()?;
        let mut group = open_inode.waiting_writes.take_group(&own, committed);
        group.retain(|write| {
            let lost = write.file.failures.report_to_write();
            lost.inspect_err(|error| write.decide(Err(*error))).is_ok()
        });
        if group.len() > 1 {
            let files = Vec::from_iter(group.iter().map(|write| &*write.file));
            // The other members need the outcome even if this caller is killed.
            match uninterruptible(self.send_group(&group, Requester::Group(&files))).await {
                Err(error) if is_rejection(error) => {}
                outcome => group.iter().for_each(|write| write.decide(outcome)),
            }
        }
        match own.outcome.get() {
            Some(outcome) => *outcome,
            None => {
                let requester = Requester::Handle(file, WriteKind::Other);
                interruptible(self.send_group(std::slice::from_ref(&own), requester)).await
            }
        }
    }

    /// Sends `group`, which is not empty, in one command; the caller holds the commit lock.
    async fn send_group(
        &self,
        group: &[Arc<WaitingWrite<crate::handles::OpenFile<Put>>>],
        requester: Requester<'_>,
    ) -> Result<(), FsError> {
        let open_inode = &group[0].file.open_inode;
        let source = Source::Write(group[0].privileges);
        let writes = group.iter().map(|write| (write.offset, write.data.clone()));
        let packs = &packs_of_all(writes, self.mount.prefers_inline(open_inode));
        let sent = self.mount.send(
            Part {
                open_inode,
                packs,
                source,
            },
            &|_| {},
            requester,
        );
        sent.await.map(drop)
    }
}
