//! Checks what a confined session declares about the chunks of a command.
//!
//! A false SHA-256 or length in the metadata would make every replica look corrupt, and no node could copy
//! the chunk.
//!
//! Invariant: a quorum has the declared data. The node that receives a put has verified the SHA-256 in each
//! record's header. But a store keeps the first data under an ID, and a client may have sent different data
//! to each node, so only the holders can tell.

use std::collections::BTreeSet;

use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use quorumfs_node_cluster::replication::Context;
use quorumfs_proto::{ChunkBody, ChunkId, Member, NewChunk, Refusal, Sha256};

use super::HELD_TIMEOUT;

/// Refuses `chunks` unless their data is as declared.
pub(super) async fn check(context: &Context, chunks: &[NewChunk]) -> Result<(), Refusal> {
    let mut stored = Vec::new();
    for chunk in chunks {
        let ChunkBody::Inline(payload) = &chunk.body else {
            stored.push(chunk);
            continue;
        };
        if Sha256::of(payload) != chunk.sha256 || differs_here(context, chunk).await {
            let reason = format!("the data of chunk {} does not match its SHA-256", chunk.id);
            return Err(Refusal::Invalid { reason });
        }
    }
    if stored.is_empty() {
        return Ok(());
    }
    let chunks = unconfirmed(context, &stored).await;
    if chunks.is_empty() {
        Ok(())
    } else {
        Err(Refusal::PutAgain { chunks })
    }
}

/// Returns the chunks that no quorum has as declared.
async fn unconfirmed(context: &Context, chunks: &[&NewChunk]) -> Vec<ChunkId> {
    let ask = |member: Member| async move { (member.id, held_by(context, &member, chunks).await) };
    let mut answers = FuturesUnordered::from_iter(context.consensus.members().into_iter().map(ask));
    let quorum = context.placement.quorum();
    let mut holders = vec![BTreeSet::new(); chunks.len()];
    let is_quorum = |nodes: &BTreeSet<_>| quorum.is_enough(|node| nodes.contains(node));
    while !holders.iter().all(is_quorum)
        && let Ok(Some((node, held))) = tokio::time::timeout(HELD_TIMEOUT, answers.next()).await
    {
        for (nodes, held) in holders.iter_mut().zip(held) {
            nodes.extend(held.then_some(node));
        }
    }
    let missing = chunks.iter().zip(holders).filter(|(_, nodes)| !is_quorum(nodes));
    missing.map(|(chunk, _)| chunk.id).collect()
}

/// Returns for each chunk whether `member` has it as declared; nothing if the member does not respond.
async fn held_by(context: &Context, member: &Member, chunks: &[&NewChunk]) -> Vec<bool> {
    if member.id != context.consensus.id() {
        return context
            .peers
            .held_as_declared(member, chunks)
            .await
            .unwrap_or_default();
    }
    let mut held = Vec::new();
    for chunk in chunks {
        held.push(context.content.holds(chunk.id) && !differs_here(context, chunk).await);
    }
    held
}

async fn differs_here(context: &Context, chunk: &NewChunk) -> bool {
    context
        .content
        .differs(chunk.id, chunk.sha256, chunk.length)
        .await
}
