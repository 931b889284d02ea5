//! A group in the form that the search edits. Members are positions in the list of [`Candidate`]s.
//!
//! Invariant: the pool is either empty, or larger than the number of replicas drawn from it, which is then at
//! least one.

use quorumfs_proto::layout::Group;

use super::goal::Candidate;

/// The holders of a group.
#[derive(Clone, Default)]
pub(super) struct Draft {
    /// The members that hold every chunk.
    pub(super) fixed: Vec<usize>,
    /// The members over which the other replicas are hashed.
    pub(super) pool: Vec<usize>,
    /// The number of replicas of each chunk in the pool.
    drawn: usize,
}

impl Draft {
    pub(super) fn of(group: &Group, members: &[Candidate]) -> Draft {
        let position = |slot| members.binary_search_by_key(slot, |member| member.slot).ok();
        let draft = Draft {
            fixed: group.pinned.iter().filter_map(position).collect(),
            pool: group
                .slots
                .difference(&group.pinned)
                .filter_map(position)
                .collect(),
            drawn: usize::from(group.copies) - group.pinned.len(),
        };
        draft.normalized()
    }

    pub(super) fn to_group(&self, members: &[Candidate]) -> Group {
        let slot = |member: &usize| members[*member].slot;
        let copies = u8::try_from(self.copies()).unwrap_or(u8::MAX);
        let mut group = Group::hashed(self.fixed.iter().chain(&self.pool).map(slot), copies);
        if !self.pool.is_empty() {
            group.pinned.extend(self.fixed.iter().map(slot));
        }
        group
    }

    pub(super) fn copies(&self) -> usize {
        self.fixed.len() + self.drawn
    }

    /// Returns each holder with the fraction of the chunks that it holds.
    pub(super) fn shares(&self) -> impl Iterator<Item = (usize, f64)> {
        let share = self.drawn as f64 / self.pool.len().max(1) as f64;
        let fixed = self.fixed.iter().map(|member| (*member, 1.0));
        fixed.chain(self.pool.iter().map(move |member| (*member, share)))
    }

    /// Removes a holder. The rest of the pool replaces a member of the pool, whereas a fixed holder leaves a
    /// vacancy.
    pub(super) fn without(mut self, member: usize) -> Draft {
        self.fixed.retain(|other| *other != member);
        self.pool.retain(|other| *other != member);
        self.normalized()
    }

    /// Adds a replica on `member`, which must not be a fixed holder.
    pub(super) fn with(mut self, member: usize) -> Draft {
        self.pool.retain(|other| *other != member);
        self.fixed.push(member);
        self.normalized()
    }

    /// Draws one replica less from the pool.
    pub(super) fn drawing_less(mut self) -> Draft {
        self.drawn = self.drawn.saturating_sub(1);
        self.normalized()
    }

    /// Draws one more replica from the pool.
    pub(super) fn drawing_more(mut self) -> Draft {
        self.drawn += 1;
        self.normalized()
    }

    /// Whether the replicas of every chunk are in at least two zones.
    pub(super) fn spans_zones(&self, members: &[Candidate]) -> bool {
        self.shares().all(|(holder, _)| {
            let is_near = |member: &usize| members[*member].zone == members[holder].zone;
            !self.fixed.iter().all(is_near) || self.pool.iter().copied().filter(is_near).count() < self.drawn
        })
    }

    fn normalized(mut self) -> Draft {
        if self.drawn == 0 {
            self.pool.clear();
        } else if self.pool.len() <= self.drawn {
            self.fixed.append(&mut self.pool);
            self.drawn = 0;
        }
        self
    }
}
