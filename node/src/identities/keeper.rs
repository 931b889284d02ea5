//! The background work on identities. Each node enforces revocations, renews its certificate, reports its key and follows rotations.
//! The leader also revokes the keys of former members, advances rotations and drops old invitations.
//!
//! Invariants:
//! - A node follows a rotation only after catching up. One that replays the log would otherwise install a retired CA.
//! - Revocations and renewals need no leader, so a node whose certificate has expired while it was off can return.
//! - An idle cluster sends no messages for any of this.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use quorumfs_metadata::identities::Identities;
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_leader::calls::LeaderCalls;
use quorumfs_node_leader::mounts;
use quorumfs_proto::{NodeId, Timestamp, level};
use quorumfs_runtime::tls::Certificates;
use quorumfs_runtime::{Step, StepResult, blocking};

use super::{own_files, rules, store};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay with which a revocation takes effect after it is applied.
const GATHER_TIME: Duration = Duration::from_millis(100);
/// How long a removal waits for the revocation, which normally takes two polls.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(10);
/// A certificate is renewed this long before it expires.
const RENEW_BEFORE: Duration = Duration::from_hours(365 * 24);

type Parts = (Arc<LeaderCalls>, Arc<Certificates>);

/// Starts the work, if the node uses TLS. Revocations are in force when this returns.
pub(crate) fn start(calls: &Arc<LeaderCalls>) {
    let context = &calls.context;
    if let Some(tls) = context.transport.certificates() {
        enforce_revocations(context, &tls);
        let parts = (calls.clone(), tls);
        context
            .tasks
            .worker("own-certificate", &parts)
            .now_and_every(POLL_INTERVAL)
            .on(|(calls, _)| calls.context.consensus.next_applied())
            .gathering(GATHER_TIME)
            .start(work_alone);
        context
            .tasks
            .worker("identities", &parts)
            .now_and_every(POLL_INTERVAL)
            .start_with_state(work_with_leader);
    }
}

/// Makes the TLS layer reject the keys that this node knows to be revoked.
pub(crate) fn enforce_revocations(context: &Context, tls: &Certificates) {
    tls.set_revoked(context.view().identities().revoked.keys().copied().collect());
}

/// Waits until the removed members in `slots` have lost their keys, unless this node is among them and would never hear of it.
pub(crate) async fn await_revocations(context: &Context, slots: &BTreeSet<u16>) {
    if let Some(tls) = context.transport.certificates()
        && !slots.contains(&context.consensus.id().slot)
    {
        let is_done = || {
            context
                .view()
                .identities()
                .nodes
                .keys()
                .all(|node| !slots.contains(&node.slot))
        };
        context.consensus.within(REVOCATION_TIMEOUT, is_done).await;
        enforce_revocations(context, &tls);
    }
}

async fn work_alone((calls, tls): Parts) -> StepResult {
    enforce_revocations(&calls.context, &tls);
    let due = Timestamp::from(SystemTime::now() + RENEW_BEFORE).seconds;
    let ca = tls.own().filter(|own| own.ends_unix_s < due).and_then(|own| {
        calls
            .context
            .view()
            .identities()
            .authority
            .clone()
            .filter(|ca| own.issuer == Some(ca.fingerprint))
    });
    if let Some(ca) = ca {
        blocking(move || own_files::renew(&tls, &ca))
            .await?
            .context("cannot renew this node's certificate")?;
        tracing::info!("this node has renewed its certificate");
    }
    Ok(Step::Idle)
}

async fn work_with_leader((calls, tls): Parts, departed: &mut BTreeSet<NodeId>) -> StepResult {
    let (context, earlier) = (&*calls.context, std::mem::take(departed));
    if context.feature_level() >= level::IDENTITIES && context.consensus.why_not_participating().is_none() {
        report(context, &tls).await?;
        if context.consensus.is_leader() {
            *departed = tidy(&calls, &earlier).await?;
        }
    }
    Ok(Step::Idle)
}

/// Follows a rotation, and reports the result and this node's key.
async fn report(context: &Context, tls: &Arc<Certificates>) -> anyhow::Result<()> {
    let id = context.consensus.id();
    let due = || {
        context
            .view()
            .identities()
            .rotation
            .clone()
            .filter(|rotation| rotation.reports.get(&id) != Some(&Ok(())))
    };
    let mut followed = None;
    if due().is_some()
        && context.catch_up().await.is_ok()
        && let Some(rotation) = due()
    {
        let (tls, step) = (tls.clone(), (rotation.stage, rotation.next.fingerprint));
        let result = blocking(move || own_files::follow(&tls, rotation.stage, &rotation.next)).await?;
        followed = Some((step, result.map_err(|error| format!("{error:#}"))));
    }
    let own = tls.own().context("cannot parse this node's certificate")?;
    update_if_due(context, &|identities| {
        rules::note_key(identities, id, own.key);
        if let (Some(rotation), Some((step, result))) = (&mut identities.rotation, &followed)
            && *step == (rotation.stage, rotation.next.fingerprint)
        {
            rotation.reports.insert(id, result.clone());
        }
    })
    .await
}

/// Does the leader's work, and returns the former members. Only those that the `earlier` step has also found lose their keys, so that
/// a node that has requested its own removal still gets the response.
async fn tidy(calls: &LeaderCalls, earlier: &BTreeSet<NodeId>) -> anyhow::Result<BTreeSet<NodeId>> {
    let context = &*calls.context;
    let departed = |identities: &Identities| {
        rules::departed(
            identities,
            &context.member_ids(),
            &context.placement.quorum().awaited(),
        )
    };
    let (known, now) = (store::read(context, &context.view()), context.stamps.now());
    let (found, mut confirmed) = (departed(&known), BTreeSet::new());
    for node in &found & earlier {
        confirmed.extend(context.consensus.confirms_removal(node).await.then_some(node));
    }
    // Voiding comes first, so that a node with an earlier clock cannot redeem an invitation whose token is being removed.
    let unused = known
        .invitations
        .iter()
        .find(|(_, old)| old.node.is_none() && old.expires == old.created && rules::is_obsolete(old, now));
    if let Some((id, _)) = unused {
        // A later step repeats this after a failure.
        let _ = mounts::revoke_token(calls, *id).await;
    }
    update_if_due(context, &|identities| {
        rules::note_members(identities, &context.consensus.members());
        for node in &departed(identities) & &confirmed {
            rules::retire(identities, node);
        }
        rules::advance(identities, &store::participants(context));
        rules::drop_obsolete(identities, now);
    })
    .await?;
    Ok(found)
}

async fn update_if_due(context: &Context, change: &(dyn Fn(&mut Identities) + Sync)) -> anyhow::Result<()> {
    let mut wanted = store::read(context, &context.view());
    change(&mut wanted);
    if wanted != *context.view().identities() {
        store::update(context, &|identities| {
            change(identities);
            Ok(())
        })
        .await
        .context("cannot update the cluster's identities yet")?;
    }
    Ok(())
}
