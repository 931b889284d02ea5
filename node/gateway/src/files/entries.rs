//! Reads directories page by page, in cookie order.
//!
//! Invariant: a reader keeps at most one page in memory. The caller may modify entries that have already been
//! returned.

use std::collections::VecDeque;
use std::sync::Arc;

use quorumfs_proto::limits::DIRECTORY_REPLY_BYTES_MAX;
use quorumfs_proto::query::{DirectoryEntry, DirectoryPage};
use quorumfs_proto::{Attributes, InodeNumber, Name};

use super::access::Access;
use super::budget::{Purpose, Reservation, TRANSFER_BYTES};
use super::error::{ApiError, CallError};
use super::sorted_keys::{SortedKeys, sorted_keys};

/// The memory of a full page while it is received and decoded.
pub(crate) const PAGE_BYTES: usize = 4 * DIRECTORY_REPLY_BYTES_MAX as usize;
/// The memory of a page from [`StreamedPages`].
pub(crate) const STREAMED_PAGE_BYTES: usize = 2 * STREAMED_REPLY_BYTES as usize;
/// The memory of a response that streams one such page after the other.
pub(crate) const STREAMED_LISTING_BYTES: usize = TRANSFER_BYTES + STREAMED_PAGE_BYTES;
const STREAMED_REPLY_BYTES: u32 = 128 << 10;

/// The source of pages, so that walks can be tested without a cluster.
pub(crate) trait Directories {
    /// Returns entries with their attributes, after the cookie `after`.
    async fn list_directory(&self, inode: InodeNumber, after: u64) -> Result<DirectoryPage, CallError>;
    /// Returns the keys of a large directory, if there is memory for them.
    async fn sorted_keys(&self, directory: &Attributes) -> Result<Option<Arc<SortedKeys>>, ApiError>;
    /// Returns those of `names` that exist, with their attributes.
    async fn lookup_all(&self, inode: InodeNumber, names: Vec<Name>) -> Result<DirectoryPage, CallError>;
}

impl Directories for Access {
    async fn list_directory(&self, inode: InodeNumber, after: u64) -> Result<DirectoryPage, CallError> {
        self.page(inode, after, None).await
    }

    async fn sorted_keys(&self, directory: &Attributes) -> Result<Option<Arc<SortedKeys>>, ApiError> {
        sorted_keys(self, directory).await
    }

    async fn lookup_all(&self, inode: InodeNumber, names: Vec<Name>) -> Result<DirectoryPage, CallError> {
        Access::lookup_all(self, inode, names).await
    }
}

/// The source of pages for responses that are streamed. Thousands of them may wait for slow clients, so their
/// pages are small, and only a few are read at a time.
pub(crate) struct StreamedPages<'a>(pub(crate) &'a Access);

impl StreamedPages<'_> {
    async fn reserve_page(&self) -> Reservation {
        let caller = &self.0.caller;
        let memory = &caller.service.memory;
        memory
            .reserve(Purpose::PageRead, STREAMED_PAGE_BYTES, &caller.progress)
            .await
    }
}

impl Directories for StreamedPages<'_> {
    async fn list_directory(&self, inode: InodeNumber, after: u64) -> Result<DirectoryPage, CallError> {
        let _memory = self.reserve_page().await;
        self.0.page(inode, after, Some(STREAMED_REPLY_BYTES)).await
    }

    async fn sorted_keys(&self, directory: &Attributes) -> Result<Option<Arc<SortedKeys>>, ApiError> {
        sorted_keys(self.0, directory).await
    }

    async fn lookup_all(&self, inode: InodeNumber, names: Vec<Name>) -> Result<DirectoryPage, CallError> {
        let _memory = self.reserve_page().await;
        self.0.lookup_all(inode, names).await
    }
}

/// A reader of one directory. The default value has no entries.
#[derive(Default)]
pub(crate) struct Entries {
    /// The directory and the cookie of the next page; `None` after the last page or an error.
    next: Option<(InodeNumber, u64)>,
    page: VecDeque<DirectoryEntry>,
}

impl Entries {
    pub(crate) fn of(directory: InodeNumber) -> Entries {
        Entries {
            next: Some((directory, 0)),
            page: VecDeque::new(),
        }
    }

    pub(crate) fn is_finished(&self) -> bool {
        self.next.is_none() && self.page.is_empty()
    }

    /// Returns the next entry without consuming it.
    pub(crate) async fn peek(
        &mut self,
        source: &impl Directories,
    ) -> Result<Option<&DirectoryEntry>, CallError> {
        if self.page.is_empty()
            && let Some((directory, after)) = self.next.take()
        {
            let page = source.list_directory(directory, after).await?;
            if !page.end {
                self.next = page.entries.last().map(|last| (directory, last.cookie));
            }
            self.page = page.entries.into();
        }
        Ok(self.page.front())
    }

    /// Consumes the entry that [`Entries::peek`] has returned.
    pub(crate) fn pop(&mut self) -> Option<DirectoryEntry> {
        self.page.pop_front()
    }

    pub(crate) async fn next(
        &mut self,
        source: &impl Directories,
    ) -> Result<Option<DirectoryEntry>, CallError> {
        self.peek(source).await?;
        Ok(self.pop())
    }

    /// Returns as many entries as one request yields, at least one.
    pub(crate) async fn next_page(
        &mut self,
        source: &impl Directories,
    ) -> Result<Option<VecDeque<DirectoryEntry>>, CallError> {
        let has_entries = self.peek(source).await?.is_some();
        Ok(has_entries.then(|| std::mem::take(&mut self.page)))
    }
}
