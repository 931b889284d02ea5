//! Turns the events, acts and gaps of a page into those of a response.
//!
//! Invariant: an entry is listed only if what the caller sees of it matches the request. Otherwise a path or
//! an actor could be guessed by asking for it.

use quorumfs_api::actor::ActorView;
use quorumfs_api::journal::{JournalEvent, JournalEventKind, JournalGap};
use quorumfs_api::time::rfc3339;
use quorumfs_proto::journal::{
    ActEvent, ActorName, Change, Event, EventKind, Gap, GapCause, JournalPage, JournalQuery, Location, Order,
    PAGE_EVENTS_MAX, Position,
};
use quorumfs_proto::permissions::SEARCH;
use quorumfs_proto::{ClusterId, FileKind, InodeNumber, Name, Timestamp};

use super::parameters::{Cursor, Parameters};
use crate::files::access::{Access, if_visible};
use crate::files::error::CallError;
use crate::files::locate::{display_names, kind_name};
use crate::files::path::{encode_path, joined};

/// The least size of a page of which some events may be hidden.
const FILTERED_EVENTS_MIN: usize = 256;

/// An event or an act of a page.
#[derive(Clone, Copy)]
pub(super) enum Entry<'a> {
    Event(&'a Event),
    Act(&'a ActEvent),
}

impl<'a> Entry<'a> {
    pub(super) fn all_of(page: &'a JournalPage, order: Order) -> Vec<Entry<'a>> {
        let events = page.events.iter().map(Entry::Event);
        let mut all = Vec::from_iter(events.chain(page.acts.iter().map(Entry::Act)));
        all.sort_by_key(|entry| entry.position());
        if order == Order::NewestFirst {
            all.reverse();
        }
        all
    }

    pub(super) fn position(self) -> Position {
        match self {
            Entry::Event(event) => event.position,
            Entry::Act(act) => act.position,
        }
    }
}

/// The entries that one request asks for and may see.
pub(super) struct Selection<'a> {
    access: &'a Access,
    cluster: ClusterId,
    path: &'a [Name],
    order: Order,
    since: Option<Timestamp>,
    actor: Option<ActorName>,
    /// The inode that the caller finds at the path today. It is looked up only if names may be hidden.
    target: Option<InodeNumber>,
    /// Whether the path is out of the caller's reach, so that not even the time of a search may depend on it.
    is_barred: bool,
}

impl<'a> Selection<'a> {
    pub(super) async fn new(
        access: &'a Access,
        cluster: ClusterId,
        path: &'a [Name],
        parameters: &Parameters,
    ) -> Result<Selection<'a>, CallError> {
        let (mut target, mut is_barred) = (None, false);
        if !access.reaches_everything() {
            let found = access.resolve(path).await;
            let is_denied = matches!(found, Err(CallError::Denied(_)));
            target = if_visible(found)?.map(|found| found.inode);
            is_barred = is_denied || (target.is_none() && access.caller.rights.top_depth(path) > path.len());
        }
        Ok(Selection {
            access,
            cluster,
            path,
            order: parameters.order,
            since: parameters.since.max(access.horizon_at(path)),
            actor: parameters.by.as_deref().map(|text| access.actor_name(text)),
            target,
            is_barred,
        })
    }

    /// Returns the query for the next page, from which `wanted` more entries are needed.
    pub(super) fn query(&self, beyond: Option<Position>, wanted: usize) -> JournalQuery {
        let is_filtered = !self.access.reaches_everything();
        let events = wanted.max(if is_filtered { FILTERED_EVENTS_MIN } else { 1 });
        let query = JournalQuery {
            path: self.path.to_vec(),
            order: self.order,
            beyond,
            since: self.since,
            kinds: Vec::new(),
            // The gaps and the progress of the node's search would tell who has been active in hidden places.
            actor: self.actor.clone().filter(|_| !is_filtered),
            with_acts: self.access.is_administrator(),
            with_hard_links: false,
            events_max: events.min(PAGE_EVENTS_MAX as usize) as u32,
        };
        if !self.is_barred {
            return query;
        }
        // This page is empty, and has only the state of the journal.
        JournalQuery {
            path: Vec::new(),
            order: Order::NewestFirst,
            beyond: Some(Position::default()),
            ..query
        }
    }

    /// Returns `entry` of `page` as the caller sees it, if it is visible and requested.
    pub(super) async fn entry(
        &self,
        page: &JournalPage,
        entry: Entry<'_>,
    ) -> Result<Option<JournalEvent>, CallError> {
        let (actor, time) = match entry {
            Entry::Event(event) => (event.change.actor, event.time),
            Entry::Act(act) => (act.actor, act.time),
        };
        let Some(actor) = self.requested_actor(page, actor) else {
            return Ok(None);
        };
        let (cluster, position) = (self.cluster, entry.position());
        let plain = JournalEvent {
            cursor: Cursor { cluster, position }.to_string(),
            time: rfc3339(time),
            kind: JournalEventKind::Act,
            actor,
            path: None,
            path_encoded: None,
            from: None,
            from_encoded: None,
            file_kind: None,
            inode: None,
            replaces: false,
            repeated_since: None,
            route: None,
            subject: None,
        };
        match entry {
            Entry::Event(event) => self.event(page, event, plain).await,
            Entry::Act(ActEvent { act, .. }) => Ok(Some(JournalEvent {
                path: act.path.as_deref().map(display_names),
                path_encoded: act.path.as_deref().and_then(encoded_unless_text),
                route: Some(act.route.clone()),
                subject: Some(act.subject.clone()).filter(|subject| !subject.is_empty()),
                ..plain
            })),
        }
    }

    async fn event(
        &self,
        page: &JournalPage,
        event: &Event,
        plain: JournalEvent,
    ) -> Result<Option<JournalEvent>, CallError> {
        let (access, change) = (self.access, &event.change);
        let mut to = access
            .visible_path(page, &change.location, event.time, self.path)
            .await?;
        if to.is_none() {
            to = access.changed_top(page, event).await?;
        }
        let mut from = None;
        if let Some(location) = &change.from {
            from = access.visible_path(page, location, event.time, self.path).await?;
        }
        let is_requested = |location: Option<&Location>, shown: Option<&[Name]>| {
            (location.zip(shown))
                .is_some_and(|(location, shown)| self.is_at_path(page, change, location, shown))
        };
        if !is_requested(Some(&change.location), to.as_deref())
            && !is_requested(change.from.as_ref(), from.as_deref())
        {
            return Ok(None);
        }
        let kind = shown_kind(change, from.is_some(), to.is_some());
        let replaces = to.is_some() && change.replaced.is_some();
        let path = to.or_else(|| from.take());
        let run_from = change.run_from.map(|first| first.time);
        Ok(Some(JournalEvent {
            kind,
            path_encoded: path.as_deref().and_then(encoded_unless_text),
            from: from.as_deref().map(display_names),
            from_encoded: from.as_deref().and_then(encoded_unless_text),
            file_kind: Some(kind_name(change.subject.kind).to_string()),
            inode: Some(change.subject.inode.0),
            replaces,
            repeated_since: run_from.map(|first| self.not_before_horizon(first, path.as_deref())),
            path: path.as_deref().map(display_names),
            ..plain
        }))
    }

    /// Whether the name at `location`, which the caller sees as `shown`, is a reason to list `change`.
    fn is_at_path(&self, page: &JournalPage, change: &Change, location: &Location, shown: &[Name]) -> bool {
        let is_target = |inode: InodeNumber| Some(inode) == self.target;
        self.access.reaches_everything()
            || are_nested(shown, self.path)
            || is_target(change.subject.inode)
            || (page.ancestry(location.directory)).any(|past| is_target(past.then.attributes.inode))
    }

    /// Returns `gap` of `page` as the caller sees it, if it may concern a visible and requested entry.
    pub(super) async fn gap(&self, page: &JournalPage, gap: &Gap) -> Result<Option<JournalGap>, CallError> {
        let (access, time) = (self.access, gap.last.time);
        let (actor, path) = match access
            .visible_directory(page, gap.directory, time, SEARCH, self.path)
            .await?
        {
            _ if self.is_barred => return Ok(None),
            Some(path) => {
                let is_known =
                    access.reaches_everything() || self.target.is_some() || are_nested(&path, self.path);
                match self.requested_actor(page, gap.actor).filter(|_| is_known) {
                    Some(actor) => (actor, path),
                    None => return Ok(None),
                }
            }
            // This actor may never have touched anything that the caller sees.
            None if access.is_above_a_top(page, gap.directory, time) => {
                let name = "unknown".to_string();
                let actor = ActorView {
                    name,
                    ..ActorView::default()
                };
                (actor, self.path.to_vec())
            }
            None => return Ok(None),
        };
        Ok(Some(JournalGap {
            actor,
            from: self.not_before_horizon(gap.first.time, Some(&path)),
            to: rfc3339(time),
            path: display_names(&path),
            cause: match gap.cause {
                GapCause::Cap => "cap",
                GapCause::Space => "space",
            }
            .to_string(),
        }))
    }

    fn requested_actor(&self, page: &JournalPage, position: u32) -> Option<ActorView> {
        let named = page.actors.get(position as usize)?;
        let is_requested = self.actor.as_ref().is_none_or(|name| named.is_called(name));
        is_requested.then(|| self.access.actor_view(named))
    }

    /// Formats the beginning of a period at `path`, as far as the caller may know it.
    fn not_before_horizon(&self, time: Timestamp, path: Option<&[Name]>) -> String {
        let horizon = self.access.horizon_at(path.unwrap_or(self.path));
        rfc3339(horizon.map_or(time, |horizon| horizon.max(time)))
    }
}

/// Returns the kind of `change` for a caller who sees its earlier name or not, and its later one or not.
fn shown_kind(change: &Change, sees_from: bool, sees_to: bool) -> JournalEventKind {
    let replaces_file = change.replaced.is_some() && change.subject.kind != FileKind::Directory;
    match change.kind {
        EventKind::Renamed if !sees_to => JournalEventKind::Removed,
        EventKind::Renamed if sees_from => JournalEventKind::Renamed,
        EventKind::Created | EventKind::Linked | EventKind::Renamed if replaces_file => {
            JournalEventKind::Written
        }
        EventKind::Created | EventKind::Linked | EventKind::Renamed => JournalEventKind::Created,
        EventKind::Written => JournalEventKind::Written,
        EventKind::Removed => JournalEventKind::Removed,
        EventKind::Permissions => JournalEventKind::Permissions,
        EventKind::Attributes => JournalEventKind::Attributes,
    }
}

/// Whether one path is at or below the other.
fn are_nested(one: &[Name], other: &[Name]) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

fn encoded_unless_text(path: &[Name]) -> Option<String> {
    let bytes = joined(path);
    std::str::from_utf8(&bytes).is_err().then(|| encode_path(&bytes))
}
