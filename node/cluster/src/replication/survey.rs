//! Asks the members whether they have the groups that the layout table assigns to them. The leader does this
//! before it completes a move, changes the voters or removes a member.
//!
//! Invariant: while a [`Secured`] exists, every referenced chunk has enough replicas for its voters, not
//! counting leaving members. A command is either admitted under that stricter rule, or applied before the log
//! index that the members are asked about.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorumfs_consensus::transport::Purpose;
use quorumfs_planner::quorum::{counts, is_group_durable};
use quorumfs_proto::NodeId;
use quorumfs_proto::layout::{GroupId, LayoutTable, Slot};
use quorumfs_wire::ContentCompleteRequest;

use super::context::Context;
pub use super::recovery::Lack;
use super::rpc;

/// Timeout of one member's check, which includes a flush of its disks.
const CHECK_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum duration of the check during which writes need additional replicas.
const STRICT_TIMEOUT: Duration = Duration::from_secs(20);

/// The answers of the members under one epoch of the table.
#[derive(Clone, Debug, Default)]
pub struct Survey {
    /// What each member lacks, or why that is unknown.
    pub answers: BTreeMap<Slot, Result<Lack, String>>,
}

impl Survey {
    /// Whether the member has all its current and planned groups on disk.
    pub fn is_complete(&self, slot: Slot) -> bool {
        matches!(self.answers.get(&slot), Some(Ok(lack)) if lack.groups.is_empty())
    }

    /// Whether the member has its part of the group on disk.
    pub fn has_group(&self, slot: Slot, id: GroupId) -> bool {
        matches!(self.answers.get(&slot), Some(Ok(lack)) if !lack.groups.contains(&id))
    }

    /// Returns the bytes of the replicas that are known to be missing.
    pub fn missing_bytes(&self) -> u64 {
        self.answers.values().flatten().map(|lack| lack.bytes).sum()
    }

    fn describe_gaps(&self) -> String {
        let gaps = self.answers.iter().filter(|(slot, _)| !self.is_complete(**slot));
        let gaps = gaps.map(|(slot, answer)| match answer {
            Ok(lack) => format!("node {slot} is missing {} of its chunks", lack.chunks),
            Err(reason) => format!("node {slot} has not confirmed its data: {reason}"),
        });
        Vec::from_iter(gaps).join("; ")
    }
}

/// The proof that all chunks have enough replicas for a set of voters. It must be kept until Raft has these
/// voters.
#[derive(Debug)]
pub struct Secured {
    voters: Arc<BTreeSet<NodeId>>,
    term: u64,
    /// The number of replicas that were excused because only an absent disk may have their chunk.
    pub on_absent_disks: u64,
}

/// Makes surveys on the leader.
pub struct Surveyor {
    context: Arc<Context>,
}

impl Surveyor {
    /// Creates a surveyor, which has no state of its own.
    pub fn new(context: &Arc<Context>) -> Surveyor {
        Surveyor {
            context: context.clone(),
        }
    }

    /// Asks the members in `slots` what they lack under `table`, of the chunks referenced so far.
    pub async fn survey(&self, table: &LayoutTable, slots: impl IntoIterator<Item = Slot>) -> Survey {
        let asked = self.ask_all(table.epoch, slots.into_iter().collect());
        Survey {
            answers: asked.collect().await,
        }
    }

    /// Makes sure that every chunk has enough replicas for `voters` on members that are not leaving.
    ///
    /// # Errors
    /// The reason why that is not so yet.
    pub async fn secure(&self, voters: &BTreeSet<NodeId>) -> Result<Secured, String> {
        let slots = Vec::from_iter(voters.iter().map(|voter| voter.slot));
        // The first check spares the writers a stricter rule and a pause while the second has no chance.
        let table = self.table()?;
        self.check_groups(&table, &slots).await?;
        let voters = Arc::new(voters.clone());
        let term = self.context.consensus.term();
        self.context.placement.require_also(&voters);
        let checked = tokio::time::timeout(STRICT_TIMEOUT, self.check_after_commands(&slots)).await;
        let survey = checked.map_err(|_| "the members did not confirm their data in time")??;
        let on_absent_disks = survey
            .answers
            .values()
            .flatten()
            .map(|lack| lack.on_absent_disks)
            .sum();
        let secured = Secured {
            voters,
            term,
            on_absent_disks,
        };
        self.recheck(&secured)?;
        Ok(secured)
    }

    /// Checks that no other leader has admitted commands since `secured` was made, and that no group has too
    /// few holders now.
    pub fn recheck(&self, secured: &Secured) -> Result<(), String> {
        let voters = Vec::from_iter(secured.voters.iter().map(|voter| voter.slot));
        let is_allowed = self
            .table()
            .is_ok_and(|table| has_enough_holders(&table, &voters));
        if self.context.consensus.term() != secured.term || !is_allowed {
            return Err("the leader or the layout has just changed".into());
        }
        Ok(())
    }

    fn table(&self) -> Result<Arc<LayoutTable>, &'static str> {
        self.context
            .placement
            .table()
            .ok_or("the cluster has no layout table")
    }

    async fn check_after_commands(&self, voters: &[Slot]) -> Result<Survey, String> {
        let table = self.table()?;
        self.context.consensus.drain_proposals().await;
        // The barrier covers the commands of earlier leaders.
        self.context
            .consensus
            .barrier()
            .await
            .map_err(|error| error.to_string())?;
        self.check_groups(&table, voters).await
    }

    /// Returns as soon as the complete holders of each group are enough for `voters`.
    async fn check_groups(&self, table: &LayoutTable, voters: &[Slot]) -> Result<Survey, String> {
        if !has_enough_holders(table, voters) {
            return Err("some data has yet to be copied to other members".into());
        }
        let slots = table
            .members
            .keys()
            .copied()
            .filter(|slot| counts(table, *slot))
            .collect();
        let mut asked = self.ask_all(table.epoch, slots);
        let mut survey = Survey::default();
        while let Some((slot, answer)) = asked.next().await {
            survey.answers.insert(slot, answer);
            let mut groups = (0..).zip(&table.groups);
            if groups
                .all(|(id, group)| is_group_durable(table, voters, group, |slot| survey.has_group(slot, id)))
            {
                return Ok(survey);
            }
        }
        Err(survey.describe_gaps())
    }

    fn ask_all(
        &self,
        epoch: u64,
        slots: BTreeSet<Slot>,
    ) -> FuturesUnordered<impl Future<Output = (Slot, Result<Lack, String>)>> {
        let ask = |slot| async move { (slot, self.ask(slot, epoch).await) };
        slots.into_iter().map(ask).collect()
    }

    /// Asks one member what it lacks under the table with `table_epoch`.
    pub(crate) async fn ask(&self, slot: Slot, table_epoch: u64) -> Result<Lack, String> {
        let snapshot = self.context.placement.snapshot();
        let layout = snapshot.newest().ok_or("the cluster has no members yet")?;
        let node = layout.node_in(slot);
        let member = self
            .context
            .consensus
            .members()
            .into_iter()
            .find(|member| Some(member.id) == node);
        let peer = self
            .context
            .transport
            .member(&member.ok_or("it is not a member")?, Purpose::Control);
        let request = ContentCompleteRequest {
            voters: if table_epoch == 0 {
                layout.nodes().iter().map(|node| (*node).into()).collect()
            } else {
                Vec::new()
            },
            through_index: self.context.metadata.position().index,
            table_epoch,
        };
        let answer = rpc::call(peer, CHECK_TIMEOUT, async |mut peer| {
            peer.content_complete(request).await
        })
        .await?;
        let groups = BTreeSet::from_iter(answer.incomplete_groups.into_iter().flat_map(GroupId::try_from));
        if answer.complete != groups.is_empty() {
            return Err("its response does not name the incomplete groups".into());
        }
        Ok(Lack {
            chunks: answer.missing,
            bytes: answer.missing_bytes,
            groups,
            on_absent_disks: answer.on_absent_disks,
            has_excess: answer.has_excess,
        })
    }
}

/// Whether the holders of each group are enough for `voters`, provided that they have their chunks.
pub(crate) fn has_enough_holders(table: &LayoutTable, voters: &[Slot]) -> bool {
    table
        .groups
        .iter()
        .all(|group| is_group_durable(table, voters, group, |_| true))
}
