//! Tracks the kernel's pages beyond the end of one open file. This module does no I/O.
//!
//! The last page of a file is zero beyond the end. When the kernel learns a larger size, a reader may see
//! these zeros, which nobody wrote, before the page is dropped. The pages from the old end onward must
//! therefore be dropped first. This module decides which replies wait for that, and where the drop starts.
//!
//! Invariants, under the lock of the file's state:
//! - A short read is recorded ([`PageTail::record_short_read`]) atomically with the check that it ends at the
//!   newest known size. A read that completes later covers every size reported before it.
//! - A size is reported ([`PageTail::try_report`]) only if no page has such zeros below it. In attributes
//!   ([`PageTail::try_report_attributes`]), a larger size than before is reported only after a drop.
//!
//! The kernel copies written bytes into a page before it sends the WRITE. If that page is dropped, a later
//! read fills a new page with zeros in their place. A write thus replaces the zeros of a short read only if
//! the read was sent first ([`Order`]; replies can be reordered). The first page of a longer write may even
//! be dropped and reread before the WRITE is sent, so such a write replaces no zeros shortly after a drop.
//!
//! A read in flight delays a drop, because its pages are locked until the reply. When the reader is next
//! scheduled, it checks the size and then copies from the page, even if that was dropped meanwhile
//! (filemap_read in mm/filemap.c). The report after a drop therefore waits for these readers
//! ([`PageTail::take_readers`]).

use std::collections::VecDeque;
use std::time::{Duration, Instant};

/// Maximum time between the kernel copying the first bytes of a write and the arrival of the WRITE. It allows
/// for 1 MiB of source memory that must first be paged in.
const WRITE_COPY_TIME_MAX: Duration = Duration::from_secs(1);

/// The smallest page size.
pub const PAGE_BYTES: u64 = 4096;

/// The order in which the kernel sent requests: later ones have larger numbers. (FUSE's `unique`, one counter
/// per connection.)
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Order(pub u64);

/// The kernel's id of the thread of a read; 0 if it is not visible from here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reader(pub u32);

/// A write through the kernel's pages.
#[derive(Clone, Copy, Debug)]
pub struct PageWrite {
    pub order: Order,
    pub arrived_at: Instant,
}

/// Maximum number of readers recorded; beyond that, the oldest is dropped.
const READERS_MAX: usize = 64;

/// Time after which a reader has certainly copied its bytes.
const READER_TIME_MAX: Duration = Duration::from_secs(10);

#[derive(Debug, Default)]
pub struct PageTail {
    /// The offset from which pages may be zero because the file ended there. `None` if there are no such
    /// pages.
    zeros_from: Option<u64>,
    /// Whether a drop is in progress; no size may be reported then.
    dropping: bool,
    /// The order of the newest short read.
    newest_short: Order,
    /// The readers of short reads since the last drop, with the time of the reply; the newest last.
    readers: VecDeque<(Reader, Instant)>,
    /// The time of the last drop.
    dropped_at: Option<Instant>,
    reported_size: Option<u64>,
}

impl PageTail {
    /// Records an open that keeps the pages of earlier opens of a file of `size`.
    pub fn record_kept(&mut self, size: u64) {
        self.zeros_from = Some(self.zeros_from.map_or(size, |from| from.min(size)));
    }

    /// Records a read, sent at `order`, that ends at the end of the file, `end`.
    pub fn record_short_read(&mut self, end: u64, order: Order) {
        self.record_kept(end);
        self.newest_short = self.newest_short.max(order);
    }

    /// Records that `reader` receives a short read at `now`.
    pub fn record_reader(&mut self, reader: Reader, now: Instant) {
        self.readers.retain(|(known, _)| *known != reader);
        if self.readers.len() == READERS_MAX {
            self.readers.pop_front();
        }
        self.readers.push_back((reader, now));
    }

    /// Returns the readers that may still copy from a page dropped by the drop that began at `now`; clears
    /// the list.
    pub fn take_readers(&mut self, now: Instant) -> Vec<Reader> {
        let recent = |at: Instant| now.saturating_duration_since(at) < READER_TIME_MAX;
        self.readers
            .drain(..)
            .filter(|(_, at)| recent(*at))
            .map(|(reader, _)| reader)
            .collect()
    }

    /// Records a write of this mount to `offset..end` through the kernel's pages, into a file of
    /// `size_before`: the pages have its bytes, and zeros only where the file has a hole. Must be called in
    /// the step that makes the bytes visible to reads.
    pub fn record_write(&mut self, size_before: u64, offset: u64, end: u64, write: PageWrite) {
        let is_one_page = offset / PAGE_BYTES == end.saturating_sub(1) / PAGE_BYTES;
        let is_early = |dropped_at: Instant| dropped_at + WRITE_COPY_TIME_MAX < write.arrived_at;
        let pages_were_kept = is_one_page || !self.dropping && self.dropped_at.is_none_or(is_early);
        if let Some(from) = &mut self.zeros_from
            && (offset <= *from || size_before <= *from)
            && self.newest_short <= write.order
            && pages_were_kept
        {
            *from = end.max(*from);
        }
    }

    /// Whether pages may be zero below `size`.
    pub fn has_zeros_below(&self, size: u64) -> bool {
        self.zeros_from.is_some_and(|from| from < size)
    }

    /// Records a drop by the kernel itself, at an open.
    pub fn record_drop(&mut self, now: Instant) {
        self.dropped_at = Some(now);
    }

    pub fn record_open(&mut self, size: u64) {
        self.reported_size.get_or_insert(size);
    }

    /// Records that a reply with attributes reports `size` to the kernel. Returns `false` if the reply must
    /// wait for a drop. A larger size than the reported one must wait even if no page is known to be zero:
    /// the kernel zeroes the page beyond the size, possibly only after a read in progress has filled more of
    /// it, unless the request is older than a drop.
    #[must_use]
    pub fn try_report_attributes(&mut self, size: u64) -> bool {
        self.reported_size.is_none_or(|reported| size <= reported) && self.try_report(size)
    }

    /// Reports `size`. Returns `false` if the reply must wait for a drop ([`PageTail::begin_drop`]).
    #[must_use]
    pub fn try_report(&mut self, size: u64) -> bool {
        if self.dropping || self.has_zeros_below(size) {
            return false;
        }
        self.report(size);
        true
    }

    /// Reports `size` in a reply that cannot wait.
    pub fn report(&mut self, size: u64) {
        if self.reported_size.is_some_and(|reported| size < reported) {
            // The kernel zeroes truncated bytes before it drops their pages.
            self.record_kept(size);
        }
        self.reported_size = Some(size);
    }

    /// Records the size implied by the reply to a write that ends at `end`. That reply cannot wait for a
    /// drop.
    pub fn report_write(&mut self, end: u64) {
        self.report(self.reported_size.map_or(end, |reported| end.max(reported)));
    }

    /// Returns the last reported size; if there is none, the offset from which pages may be zero.
    pub fn reported_size(&self) -> Option<u64> {
        self.reported_size.or(self.zeros_from)
    }

    /// Begins a drop after which `size`, the newest known, can be reported; returns the offset from which to
    /// drop.
    pub fn begin_drop(&mut self, size: u64) -> u64 {
        self.dropping = true;
        // A read that completes from now on ends at `size` or later.
        self.zeros_from.replace(size).unwrap_or(size)
    }

    pub fn end_drop(&mut self, now: Instant) {
        self.dropping = false;
        self.record_drop(now);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const EARLY: Order = Order(1);
    const LATE: Order = Order(2);

    fn sent(at: Instant, order: Order) -> PageWrite {
        PageWrite {
            order,
            arrived_at: at,
        }
    }

    #[test]
    fn a_larger_size_waits_for_the_pages_of_a_short_read() {
        let mut tail = PageTail::default();
        assert!(tail.try_report(10), "nothing is cached");
        tail.record_short_read(10, EARLY);
        assert!(tail.try_report(10));
        assert!(!tail.try_report(20));
        assert_eq!(tail.reported_size(), Some(10));
        assert_eq!(tail.begin_drop(20), 10);
        assert!(!tail.try_report(20), "not yet");
        tail.record_short_read(20, EARLY);
        tail.end_drop(Instant::now());
        assert!(tail.try_report(20));
        assert!(!tail.try_report(21), "a page that was read meanwhile ends at 20");
    }

    #[test]
    fn p3_growing_size_waits_without_known_zero_pages() {
        let mut tail = PageTail::default();
        tail.record_open(10);
        assert!(tail.try_report_attributes(10), "as long as it was");
        assert!(!tail.try_report_attributes(20), "a read may be in progress");
        assert!(tail.try_report(20), "the answer to a write zeroes nothing");
        assert!(tail.try_report_attributes(20));
        tail.record_open(15);
        assert_eq!(tail.reported_size(), Some(20), "opened again");
    }

    #[test]
    fn short_read_during_drop_counts() {
        let mut tail = PageTail::default();
        tail.record_short_read(10, EARLY);
        tail.begin_drop(20);
        tail.record_short_read(15, EARLY);
        tail.end_drop(Instant::now());
        assert!(!tail.try_report(20));
        assert_eq!(tail.begin_drop(20), 15);
    }

    #[test]
    fn writes_of_this_mount_replace_the_zeros() {
        let mut tail = PageTail::default();
        let now = Instant::now();
        tail.record_short_read(10, EARLY);
        tail.record_write(10, 10, 30, sent(now, LATE));
        assert!(tail.try_report(30));
        tail.record_write(30, 40, 50, sent(now, LATE));
        assert!(tail.try_report(50), "a hole of this mount's own");
        tail.record_write(70, 80, 90, sent(now, LATE));
        assert!(!tail.try_report(90), "others wrote between 50 and 70");
    }

    #[test]
    fn write_keeps_zeros_read_later() {
        let mut tail = PageTail::default();
        let now = Instant::now();
        tail.record_short_read(10, LATE);
        tail.record_write(10, 10, 30, sent(now, EARLY));
        assert!(!tail.try_report(30));
        assert_eq!(tail.begin_drop(30), 10);
    }

    #[test]
    fn long_write_keeps_zeros_after_drop() {
        let mut tail = PageTail::default();
        let dropped = Instant::now();
        tail.record_short_read(10, EARLY);
        assert_eq!(tail.begin_drop(10), 10);
        tail.end_drop(dropped);
        tail.record_short_read(10, EARLY);
        tail.record_write(10, 10, 5000, sent(dropped + WRITE_COPY_TIME_MAX / 2, LATE));
        assert!(
            !tail.try_report(5000),
            "its bytes may have gone into the dropped page"
        );
        tail.record_write(10, 10, 5000, sent(dropped + 2 * WRITE_COPY_TIME_MAX, LATE));
        assert!(tail.try_report(5000));
    }

    #[test]
    fn before_the_first_report_pages_end_at_the_short_read() {
        let mut tail = PageTail::default();
        assert_eq!(tail.reported_size(), None);
        tail.record_short_read(10, EARLY);
        assert!(!tail.try_report(20));
        assert_eq!(tail.reported_size(), Some(10));
    }

    #[test]
    fn truncated_bytes_are_zero_until_a_drop() {
        let mut tail = PageTail::default();
        assert!(tail.try_report(100));
        assert!(tail.try_report(40));
        assert!(!tail.try_report(50));
    }

    #[test]
    fn readers_are_waited_for_once_and_for_a_bounded_time() {
        let mut tail = PageTail::default();
        let now = Instant::now();
        tail.record_reader(Reader(1), now);
        tail.record_reader(Reader(2), now);
        tail.record_reader(Reader(1), now + READER_TIME_MAX);
        assert_eq!(tail.take_readers(now + READER_TIME_MAX), [Reader(1)]);
        assert_eq!(tail.take_readers(now + READER_TIME_MAX), []);
        for thread in 0..2 * READERS_MAX as u32 {
            tail.record_reader(Reader(thread), now);
        }
        assert_eq!(tail.take_readers(now).len(), READERS_MAX);
    }
}
