//! The steps of the leader and the clients, which call `quorumfs-leases` in the order in which nodes and
//! mounts do.

use quorumfs_proto::lease::{Allowance, Recall, RecallScope, Tenure, WriteLease, WriteTerms};

use super::{Creation, DIRECTORY, EVICTION_TIME, Listed, Listing, Message, Return, Rule, State};
use crate::{OPTIONS, TICK, session};
use quorumfs_leases_model::Time;
use quorumfs_leases_model::shown::ShownInodes;
use quorumfs_leases_model::table::LeaseTable;

impl State {
    pub(super) fn now(&self) -> Time {
        TICK * self.ticks
    }

    pub(super) fn index(&self) -> u64 {
        self.log.len() as u64
    }

    fn table(&mut self) -> &mut LeaseTable {
        &mut self.nodes[self.leader]
    }

    fn send(&mut self, client: usize, recall: Recall) {
        let holder = &mut self.clients[client];
        let message = Message::Recall(recall);
        if holder.node == self.leader && !holder.stream.contains(&message) {
            holder.stream.push(message);
        }
    }

    /// Recalls what a call of `client` needs; returns whether it must wait.
    pub(super) fn must_wait(&mut self, client: usize) -> bool {
        let now = self.now();
        let needed = ShownInodes::These(vec![DIRECTORY]);
        let mut recalls = Vec::new();
        let wait = self
            .table()
            .recall_writes(session(client), &needed, now, &mut recalls);
        for (holder, recall) in recalls {
            self.send(holder.0 as usize - 1, recall);
        }
        wait.is_some()
    }

    pub(super) fn commit(&mut self, client: usize, name: usize) {
        self.log.push(name);
        let index = self.index();
        let now = self.now();
        let table = self.table();
        table.changed(index, session(client), &[], now);
        if table.begin_work(session(client)) {
            table.end_work(session(client), true);
        }
    }

    pub(super) fn create(&mut self, without: Rule, client: usize) {
        let now = self.now();
        let table = self.table();
        table.begin_call(session(client), &[DIRECTORY]);
        let is_recorded =
            table.may_write_directory(session(client), DIRECTORY, now) && table.writer(DIRECTORY).is_none();
        self.commit(client, self.names);
        self.names += 1;
        let index = self.index();
        if is_recorded && without != Rule::LeasesAreRecorded {
            self.record.push((client, index));
        }
        self.clients[client].creation = Some(Creation {
            sent_at: now,
            index,
            is_recorded,
        });
    }

    pub(super) fn grant(&mut self, without: Rule, client: usize) -> Option<()> {
        let now = self.now();
        let own = &mut self.clients[client];
        let session = session(client);
        let Creation {
            sent_at,
            index,
            is_recorded,
        } = own.creation.take()?;
        let recorded_at = is_recorded.then_some(if without == Rule::TrimmedIsNotGranted {
            u64::MAX
        } else {
            index
        });
        let table = &mut self.nodes[own.node];
        let is_renewed = table.renew(session, sent_at, now);
        let writes = is_renewed
            && table.grant(session, &[DIRECTORY], index, now)
            && table.grant_write(session, DIRECTORY, index, recorded_at, &[], index, now);
        table.end_call(session, &[DIRECTORY]);
        own.stream.push(Message::Granted {
            sent_at,
            is_renewed,
            writes,
            next_recall: table.next_recall(),
        });
        Some(())
    }

    pub(super) fn defer(&mut self, without: Rule, client: usize) -> Option<()> {
        let now = self.now();
        let own = &mut self.clients[client];
        let lease = match own.lease.held(now) {
            Some((_, lease)) => lease,
            None if without == Rule::DeferringNeedsReadLease => 1,
            None => return None,
        };
        own.writes.use_for(lease, DIRECTORY, now)?;
        own.deferred.push(self.names);
        self.deferrer = Some(client);
        self.names += 1;
        Some(())
    }

    pub(super) fn end_listing(&mut self, without: Rule) -> Option<()> {
        let Listing { client, read } = self.listing?;
        let as_of = read?;
        let waits = without != Rule::ListingsWait && self.must_wait(client);
        if (waits || self.table().may_lack_names(as_of)) && without != Rule::ListingsAreReadAgain {
            self.listing.as_mut()?.read = None;
        } else if !waits {
            let shown = &self.log[..as_of as usize];
            let missing = Vec::from_iter((0..self.names).filter(|name| !shown.contains(name)));
            self.listed = Some(if missing.is_empty() {
                Listed::All
            } else if missing.iter().all(|name| self.late.contains(name)) {
                Listed::LacksLateName
            } else {
                Listed::LacksName
            });
        }
        Some(())
    }

    pub(super) fn deliver(&mut self, without: Rule, client: usize) -> Option<()> {
        let now = self.now();
        let own = &mut self.clients[client];
        match own.stream.pop()? {
            Message::Granted {
                sent_at,
                is_renewed,
                writes,
                next_recall,
            } => {
                let length = if is_renewed { OPTIONS.length } else { Time::ZERO };
                let lease = own.lease.granted(sent_at, length, own.node as u64 + 1, now);
                let next_recall = if without == Rule::OvertakenIsNotTaken {
                    u64::MAX
                } else {
                    next_recall
                };
                if let Some(lease) = lease.filter(|_| writes) {
                    let write = WriteLease {
                        inode: DIRECTORY,
                        quota: None,
                    };
                    own.writes
                        .granted(lease, &[write], terms(client), next_recall, now);
                }
            }
            Message::Recall(Recall { number, scope, .. }) => {
                let (released, waits_for_commit) = match scope {
                    RecallScope::Writes(inodes) => {
                        own.writes.recalled(number, &inodes);
                        (Vec::new(), without != Rule::RecalledIsCommitted)
                    }
                    RecallScope::IdleWrites(inodes) => {
                        let idle = own.writes.give_up_idle(number, &inodes, now);
                        let waits_for_commit = !idle.is_empty() && without != Rule::IdleIsCommitted;
                        (idle, waits_for_commit)
                    }
                    RecallScope::Inodes(_) | RecallScope::All => return Some(()),
                };
                let response = Return {
                    number,
                    released,
                    waits_for_commit,
                };
                if !own.returns.contains(&response) {
                    own.returns.push(response);
                }
            }
        }
        Some(())
    }

    pub(super) fn return_lease(&mut self, client: usize) -> Option<()> {
        let own = &mut self.clients[client];
        let is_ready = |response: &Return| !response.waits_for_commit || own.deferred.is_empty();
        let ready = own.returns.iter().position(is_ready)?;
        let Return { number, released, .. } = own.returns.remove(ready);
        self.table().returned(session(client), number, &released);
        Some(())
    }

    pub(super) fn reconnect(&mut self, client: usize) {
        let now = self.now();
        let own = &mut self.clients[client];
        own.node = self.leader;
        own.stream.clear();
        own.returns.clear();
        own.creation = None;
        // Nothing more is deferred under the lease of the earlier leader.
        own.writes.clear();
        own.lease.begin(now);
        if let Some(listing) = self.listing.as_mut().filter(|listing| listing.client == client) {
            listing.read = None;
        }
        for recall in self.table().open_recalls(session(client)) {
            self.send(client, recall);
        }
    }

    pub(super) fn evict(&mut self, without: Rule, client: usize) -> Option<()> {
        let index = self.index();
        let now = self.now();
        let session = session(client);
        let table = self.table();
        let (_, silence) = table.write_holders().find(|(holder, _)| *holder == session)?;
        if !table.has_write_leases(session) || (silence < EVICTION_TIME && without != Rule::EvictionWaits) {
            return None;
        }
        if without == Rule::WriteLeasesLast {
            // The read lease has expired by now, and the write lease ends without an eviction.
            table.end_writes(session);
            return Some(());
        }
        if let Some(recall) = table.evict(session, index, now) {
            self.send(client, recall);
        }
        self.record.retain(|(holder, _)| *holder != client);
        self.late.extend(&self.clients[client].deferred);
        Some(())
    }

    pub(super) fn trim(&mut self) {
        let index = self.index();
        let recorded = self
            .record
            .iter()
            .map(|(client, _)| (session(*client), vec![DIRECTORY]));
        let recorded = Vec::from_iter(recorded);
        for (holder, kept) in self.table().trim_records(&recorded, index) {
            self.record.retain(|(client, _)| session(*client) != holder);
            if !kept.is_empty() {
                self.record.push((holder.0 as usize - 1, index));
            }
        }
    }

    pub(super) fn elect(&mut self, without: Rule) {
        let index = self.index();
        let now = self.now();
        self.leader = 1;
        self.nodes[1].begin_term(2, std::iter::empty(), index, now);
        if without != Rule::LeasesAreInherited {
            for (client, _) in &self.record {
                self.nodes[1].inherit_writes(session(*client), &[DIRECTORY]);
            }
        }
    }

    /// Clears state that no longer has any effect, so that otherwise equal states are checked only once.
    pub(super) fn forget_deposed_leader(&mut self) {
        if self.leader == 0 {
            return;
        }
        let mut is_responding = false;
        for client in self.clients.iter_mut().filter(|client| client.node == 0) {
            client.returns.clear();
            is_responding |= client.creation.is_some();
        }
        if !is_responding {
            self.nodes[0] = LeaseTable::new(OPTIONS);
        }
    }

    pub(super) fn tick(&mut self) {
        self.ticks += 1;
        let now = self.now();
        for (holder, recall) in self.table().pass_time(TICK, now) {
            self.send(holder.0 as usize - 1, recall);
        }
    }
}

/// Tenures and allowances decide what happens to a commit, and not who holds a lease.
fn terms(client: usize) -> WriteTerms {
    WriteTerms {
        tenure: Tenure {
            session: session(client),
            evictions: 0,
        },
        allowance: Allowance::MAX,
        defers_appends: false,
        settings: Default::default(),
        level: 0,
        team: None,
    }
}
