//! `GET /journal/{path}`: who changed what.
//!
//! The nodes return bounded pages with all names. A request reads as many as it needs, within a time limit,
//! and [`selection`] keeps what its caller may see.
//!
//! Invariant: the cursor of a full or a last page says nothing about hidden events. It is that of the last
//! entry, or else that of the end of the log.

mod parameters;
mod selection;

use std::time::Duration;

use axum::Json;
use axum::http::Uri;
use quorumfs_api::journal::{JournalEvent, JournalGap, JournalView};
use quorumfs_api::time::rfc3339;
use quorumfs_proto::Timestamp;
use quorumfs_proto::journal::{JournalPage, Order, Position};
use tokio::time::{Instant, sleep_until, timeout_at};

use self::parameters::{Cursor, Parameters};
use self::selection::{Entry, Selection};
use crate::files::access::{Access, Caller};
use crate::files::budget::Purpose;
use crate::files::error::ApiError;
use crate::files::names_of;

/// The time after which a request returns what it has found.
const SCAN_TIME_MAX: Duration = Duration::from_secs(1);
/// The time for which a request may wait for news.
const WAIT_TIME_MAX: Duration = Duration::from_secs(5);
/// The least time between two searches of a waiting request, however often the cluster commits.
const WAIT_INTERVAL_MIN: Duration = Duration::from_millis(250);
/// A response ends early once its paths have this many bytes.
const TEXT_BYTES_MAX: usize = 512 << 10;
/// The same for its number of gaps.
const GAPS_MAX: usize = 1000;
/// The memory for one of the nodes' pages, and for the response.
const MEMORY_BYTES: usize = 3 << 20;

/// Serves `ReadJournal`.
pub(crate) async fn read(caller: Caller, uri: Uri) -> Result<Json<JournalView>, ApiError> {
    let path = names_of(&uri)?;
    let parameters = Parameters::from_query(uri.query().unwrap_or_default())?;
    let access = caller.access().await?;
    let node = &access.caller.service.node;
    let cluster = (node.cluster_id)().ok_or_else(|| ApiError::unavailable("this node is still starting"))?;
    let mut beyond = parameters.position_in(cluster)?;
    let end_of_wait = Instant::now() + WAIT_TIME_MAX;
    loop {
        let memory = access.reserve(Purpose::Work, MEMORY_BYTES).await?;
        let selection = Selection::new(&access, cluster, &path, &parameters).await?;
        let found = Box::pin(scan(&access, &selection, &parameters, beyond)).await?;
        drop(memory);
        // A gap is no news: one that still grows would end every wait at once.
        let is_idle = parameters.waits && found.is_end && found.events.is_empty();
        let (has_gaps, applied) = (!found.gaps.is_empty(), found.applied);
        let has_news = is_idle && wait_for_news(&access, applied, end_of_wait).await;
        if !has_news || has_gaps {
            let position = found.next;
            return Ok(Json(JournalView {
                events: found.events,
                gaps: found.gaps,
                next: Cursor { cluster, position }.to_string(),
                is_end: found.is_end,
                complete_since: (found.complete_since)
                    .map(|since| rfc3339(access.horizon_at(&path).map_or(since, |own| own.max(since)))),
            }));
        }
        beyond = Some(found.next);
    }
}

/// Waits until this node has applied more than `applied`. Returns false if `end` comes first.
async fn wait_for_news(access: &Access, applied: u64, end: Instant) -> bool {
    let earliest = Instant::now() + WAIT_INTERVAL_MIN;
    if earliest >= end {
        return false;
    }
    sleep_until(earliest).await;
    let news = (access.caller.service.node.applied_beyond)(applied);
    timeout_at(end, news).await.is_ok()
}

/// The result of a scan.
#[derive(Default)]
struct Found {
    events: Vec<JournalEvent>,
    gaps: Vec<JournalGap>,
    text_bytes: usize,
    next: Position,
    is_end: bool,
    complete_since: Option<Timestamp>,
    applied: u64,
}

impl Found {
    fn is_full(&self, limit: usize) -> bool {
        self.events.len() >= limit || self.text_bytes >= TEXT_BYTES_MAX
    }

    /// Adds what is visible of `page`. Returns whether all of it has fit.
    async fn add(
        &mut self,
        page: &JournalPage,
        selection: &Selection<'_>,
        parameters: &Parameters,
    ) -> Result<bool, ApiError> {
        self.applied = page.applied;
        self.complete_since = page.complete_after.map(|moment| moment.time);
        for gap in &page.gaps {
            if let Some(gap) = selection.gap(page, gap).await?
                && !self.gaps.contains(&gap)
            {
                self.gaps.push(gap);
            }
        }
        for entry in Entry::all_of(page, parameters.order) {
            let Some(shown) = selection.entry(page, entry).await? else {
                continue;
            };
            if self.is_full(parameters.limit) {
                return Ok(false);
            }
            let paths = [&shown.path, &shown.path_encoded, &shown.from, &shown.from_encoded];
            self.text_bytes += paths.into_iter().flatten().map(String::len).sum::<usize>();
            self.events.push(shown);
            self.next = entry.position();
        }
        Ok(true)
    }
}

/// Reads pages until the response is full, the journal ends or the time is up. A full response looks one
/// entry ahead, so that hidden entries do not decide whether it is the last.
async fn scan(
    access: &Access,
    selection: &Selection<'_>,
    parameters: &Parameters,
    start: Option<Position>,
) -> Result<Found, ApiError> {
    let deadline = Instant::now() + SCAN_TIME_MAX;
    let mut found = Found::default();
    let mut beyond = start;
    loop {
        let missing = parameters.limit - found.events.len();
        let page = access.journal_page(selection.query(beyond, missing + 1)).await?;
        if !found.add(&page, selection, parameters).await? {
            return Ok(found);
        }
        if page.is_end {
            let present = Position {
                index: page.applied,
                number: u16::MAX,
            };
            found.is_end = true;
            found.next = match parameters.order {
                Order::OldestFirst => present.max(start.unwrap_or_default()),
                Order::NewestFirst => Position::default(),
            };
            return Ok(found);
        }
        if Instant::now() >= deadline || found.gaps.len() >= GAPS_MAX {
            if !found.is_full(parameters.limit) {
                found.next = page.next;
            }
            return Ok(found);
        }
        beyond = Some(page.next);
    }
}
