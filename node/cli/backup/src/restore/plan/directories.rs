//! Plans the selected directories and those above them, and finds the entries that only the target has.

use std::io;

use anyhow::{bail, ensure};
use quorumfs_api::transfer::Details;
use quorumfs_api_client::files::ATTACHMENTS;
use quorumfs_local::tree::{Draft, split};
use quorumfs_proto::FileKind;

use super::Action::{Add, Replace, Update};
use super::Outcome::{Added, Equal, Failed, Kept, Own, Replaced, Skipped};
use super::State::{Done, Planned};
use super::listed::Listed;
use super::{COLLIDES, Extra, Group, Item, Plan, State};
use crate::local::child;
use crate::omissions::rest_of;
use crate::restore::sharing::Space;
use crate::restore::views::{Found as _, Listing, Live, Saved, Tree as _, ancestors_of};
use crate::restore::{Mode, access};

impl<S: Saved, T: Live> Plan<'_, S, T> {
    pub(super) fn plan_ancestors(&mut self) -> anyhow::Result<()> {
        let Plan { source, target, .. } = *self;
        self.claims_root = self.may_claim_root()?;
        let mut is_excluded = false;
        for path in ancestors_of(target.to()) {
            let saved = self.saved_ancestor(path);
            is_excluded |= target.is_excluded(path);
            let is_ours = match (target.root().look_up(path)?, &saved) {
                (None, _) => true,
                (Some(found), _) if !found.status().is_directory() => {
                    bail!(
                        "{} is not a directory; move it away, or choose another target",
                        target.shown(path)
                    )
                }
                (Some(found), Some(saved)) => {
                    (path.is_empty() && self.claims_root) || access::is_unfinished(&found.details()?, saved)
                }
                (Some(_), None) => false,
            };
            if is_ours {
                if saved.is_none() {
                    self.progress.warn(&format!(
                        "{} is not in the backup, so it is created with the mode 0700; open it if others need it",
                        target.shown(path)
                    ));
                }
                self.ancestors.push((path.to_vec(), saved));
            }
        }
        if is_excluded && let Some(found) = target.root().look_up(target.to())? {
            let saved = source.directory(source.top());
            ensure!(
                saved.is_some_and(|saved| found
                    .details()
                    .is_ok_and(|live| access::is_unfinished(&live, &saved))),
                "{} is in a directory that is excluded from snapshots, so nothing could bring it back; restore to a new path with --to",
                target.shown(target.to())
            );
        }
        Ok(())
    }

    /// Returns the metadata that the backup has for the cluster's directory `path`.
    fn saved_ancestor(&self, path: &[u8]) -> Option<Details> {
        self.source.directory(self.target.in_backup(path)?)
    }

    /// Whether the target is a cluster whose root is empty and open, so that its permissions protect nothing,
    /// and the saved root is selected or protects the selection.
    fn may_claim_root(&self) -> io::Result<bool> {
        let Some(saved) = self.saved_ancestor(b"") else {
            return Ok(false);
        };
        let root = self.target.root();
        let open = Details {
            mode: 0o755,
            ..Details::default()
        };
        let is_needed = self.target.to().is_empty() || access::is_wider(&open, &saved);
        Ok(is_needed && !access::is_wider(&open, &root.details()?) && root.is_empty()?)
    }

    /// Plans the backup's directory `path` and its entries other than directories.
    pub(super) fn plan_group(
        &mut self,
        path: &[u8],
        listing: &Listing,
        space: &mut Space,
    ) -> anyhow::Result<Group> {
        let mut group = Group {
            path: split(self.target.to()).0.to_vec(),
            own: None,
            entries: listing
                .entries
                .iter()
                .map(|offset| Item::new(*offset, Planned(Add)))
                .collect(),
            live: None,
            is_public: false,
        };
        if let Some(offset) = listing.own {
            group.path = self.target.path_of(path);
            let state = self.plan_directory(&self.source.record(offset)?.details, &mut group);
            let state = state.unwrap_or_else(|error| self.fail(&group.path, &error));
            group.own = Some(Item::new(offset, self.unless_outdated(&group.path, state)));
        }
        let mut inherited = group.own.as_ref().and_then(|own| inherited_from(own.state));
        let mut live = None;
        if inherited.is_none() {
            match self.list(path, &group) {
                Ok(found) => live = found,
                Err(error) => {
                    inherited = Some(self.fail(&group.path, &error.into()));
                    group.own.iter_mut().for_each(|own| own.state = Done(Failed));
                }
            }
        }
        match (&mut live, inherited) {
            (Some(live), _) => self.compare_entries(&mut group, live)?,
            (None, Some(state)) => group.entries.iter_mut().for_each(|item| item.state = state),
            (None, None) => {}
        }
        self.withhold_private(path, &mut group)?;
        self.plan_writes(path, &mut group, live.as_ref().map(|live| &live.directory), space)?;
        Ok(group)
    }

    fn plan_directory(&mut self, saved: &Details, group: &mut Group) -> anyhow::Result<State> {
        let path = &group.path;
        let is_listed = self.listed_directories.remove(path);
        match self
            .directory(split(path).0)
            .and_then(|parent| inherited_from(parent.state))
        {
            // The attachments of volumes count as excluded even before they exist.
            None | Some(Planned(Add)) if self.target.is_excluded(path) => return Ok(self.skip(path)),
            Some(state) => return Ok(state),
            None => {}
        }
        let Some(found) = self.target.root().look_up(path)? else {
            return Ok(Planned(Add));
        };
        ensure!(
            is_listed || Listed::new(self.target.root().subdirectory(split(path).0)?).has(split(path).1),
            COLLIDES
        );
        if !found.status().is_directory() {
            return Ok(self.replace_or_keep(path));
        }
        let live = found.details()?;
        let wanted = Details {
            mtime: live.mtime,
            ..access::keeping_block(saved, &live)
        };
        let is_same = self.target.has_details(&found, &wanted)?;
        if self.options.mode == Mode::Write {
            self.target.open_up(path, &found)?;
        }
        if (!is_same && access::is_unfinished(&live, saved)) || (path.is_empty() && self.claims_root) {
            return Ok(Planned(Update));
        }
        if is_same {
            return Ok(Done(Equal));
        }
        if self.options.overwrite {
            group.live = Some(Box::new(live));
            return Ok(Planned(Update));
        }
        let risk = if access::is_wider(&live, saved) {
            ", and may admit more users than in the backup"
        } else {
            ""
        };
        let text = format!(
            "the existing directory keeps its owner, mode and attributes{risk}; --overwrite restores them"
        );
        self.warn(path, &text);
        Ok(Done(Own))
    }

    pub(super) fn skip(&mut self, path: &[u8]) -> State {
        let reason = if path == ATTACHMENTS.as_bytes() {
            "has none of your files: it only records which worker uses a volume"
        } else {
            "is excluded from snapshots, so nothing could bring back what a restore replaces; use --to for a copy"
        };
        self.progress
            .warn(&format!("skipped {}, which {reason}", self.target.shown(path)));
        self.skipped.push(path.to_vec());
        Done(Skipped)
    }

    /// Opens the directory of `group`, which is `path` in the backup, and notes its extra entries.
    fn list(&mut self, path: &[u8], group: &Group) -> io::Result<Option<Listed<T::Tree>>> {
        let Plan { source, target, .. } = *self;
        if target.root().look_up(&group.path)?.is_none() {
            return Ok(None);
        }
        let live = target.root().subdirectory(&group.path)?;
        let is_selected = group.own.is_some();
        // A file can be restored into a directory that this user cannot list.
        let names = live
            .list()
            .or_else(|error| if is_selected { Err(error) } else { Ok(Vec::new()) })?;
        for name in &names {
            let saved = child(path, name);
            let extra = child(&group.path, name);
            if source.contains(&saved) || extra == target.to() {
                self.listed_directories
                    .extend(source.listings().contains_key(&saved).then_some(extra));
            } else if Draft::is_name(name) {
                self.drafts.push(extra);
            } else if is_selected {
                let is_socket = live
                    .look_up(name)?
                    .is_some_and(|found| found.status().kind == FileKind::Socket);
                let is_spared = is_socket || self.is_omitted(&saved) || target.is_excluded(&extra);
                self.extras
                    .insert(extra, if is_spared { Extra::Spared } else { Extra::Unwanted });
            } else if source.files().look_up(&saved).is_ok_and(|found| found.is_none()) {
                self.extras.insert(extra, Extra::Spared);
            }
        }
        Ok(Some(Listed::with_names(live, names)))
    }

    /// Whether the backup cannot tell what was at its `path`.
    fn is_omitted(&self, path: &[u8]) -> bool {
        let omissions = self.source.omissions();
        let excluded = omissions.excluded.iter().map(|excluded| &excluded.path);
        let mut omitted = excluded.chain(&omissions.paths);
        omitted.any(|omitted| rest_of(path, omitted).is_some()) || omissions.is_half_restored(path)
    }
}

/// Returns the state of everything in a directory with the `state`, unless each entry must be compared.
fn inherited_from(state: State) -> Option<State> {
    match state {
        Planned(Add | Replace) => Some(Planned(Add)),
        Done(Kept | Skipped | Failed) => Some(state),
        Planned(Update) | Done(Added | Replaced | Equal | Own) => None,
    }
}
