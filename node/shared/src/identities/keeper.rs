//! The background work on identities. Each node enforces revocations, renews its certificate, reports its key
//! and those of its clients, and follows rotations. The leader also revokes the keys of former members,
//! replaces stolen secrets, advances rotations and drops old invitations.
//!
//! Invariants:
//! - A node follows a rotation only after catching up. One that replays the log would otherwise install a
//!   retired CA.
//! - Revocations and renewals need no leader, so a node whose certificate has expired while it was off can
//!   return.
//! - An idle cluster sends no messages for any of this.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Context as _;
use quorumfs_metadata::identities::{Credentials, Identities, Provenance, Stage};
use quorumfs_node_cluster::replication::Context;
use quorumfs_node_leader::calls::LeaderCalls;
use quorumfs_node_leader::mounts;
use quorumfs_proto::{NodeId, Timestamp};
use quorumfs_runtime::tls::Certificates;
use quorumfs_runtime::tls::issue::SERVER_DAYS_MAX;
use quorumfs_runtime::{Step, StepResult, blocking};

use super::{certificates, own_files, rules, store, theft};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The delay with which a revocation takes effect after it is applied.
const GATHER_TIME: Duration = Duration::from_millis(100);
/// How long a removal waits for the revocation, which normally takes two polls.
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(10);
/// A certificate is renewed this long before it expires, because a peer's clock may be a year ahead.
const RENEW_BEFORE: Duration = Duration::from_hours(390 * 24);
/// The delay after a failure to replace a certificate that is only too long or lacks an extension. The files
/// may be permanently read-only.
const REPLACE_RETRY: Duration = Duration::from_hours(1);

type Parts = (Arc<LeaderCalls>, Arc<Certificates>);

/// Starts the work, if the node uses TLS. Revocations are in force when this returns.
pub fn start(calls: &Arc<LeaderCalls>) {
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
            .start_with_state(work_alone);
        context
            .tasks
            .worker("identities", &parts)
            .now_and_every(POLL_INTERVAL)
            .start_with_state(work_with_leader);
    }
}

/// Makes the TLS layer reject the certificates that this node knows to be revoked, or cannot trust after a
/// theft.
pub fn enforce_revocations(context: &Context, tls: &Certificates) {
    tls.set_rejections(|| {
        let view = context.view();
        theft::rejections(&view.identities(), &view.credentials())
    });
}

/// Waits until the removed members in `slots` have lost their keys, unless this node is among them and would
/// never hear of it.
#[quorumfs_macros::compiled_once]
pub async fn await_revocations(context: &Context, slots: &BTreeSet<u16>) {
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

async fn work_alone((calls, tls): Parts, failed_at: &mut Option<Instant>) -> StepResult {
    enforce_revocations(&calls.context, &tls);
    let now = SystemTime::now();
    let [now_s, due_s] = [now, now + RENEW_BEFORE].map(|time| Timestamp::from(time).seconds);
    // A certificate from the future was issued while this node's clock was wrong.
    let is_urgent = tls
        .own()
        .is_some_and(|own| own.ends_unix_s < due_s || own.begins_unix_s > now_s);
    if is_urgent || (is_unfit(&tls) && failed_at.is_none_or(|time| time.elapsed() > REPLACE_RETRY)) {
        let renewed = renew(&calls.context, tls).await;
        *failed_at = renewed.is_err().then(Instant::now);
        renewed?;
    }
    Ok(Step::Idle)
}

/// Whether some clients would reject this node's certificate.
pub fn is_unfit(tls: &Certificates) -> bool {
    let seconds_max = i64::from(SERVER_DAYS_MAX) * 86_400;
    tls.own().is_some_and(|own| {
        !own.names_issuer_key || !own.has_common_name || own.ends_unix_s - own.begins_unix_s > seconds_max
    })
}

/// Renews this node's certificate, if the cluster holds the key of its CA.
#[quorumfs_macros::compiled_once]
pub async fn renew(context: &Context, tls: Arc<Certificates>) -> anyhow::Result<()> {
    let authority = context.view().identities().authority.clone();
    if let Some(ca) = authority.filter(|ca| tls.issuer() == Some(ca.fingerprint)) {
        blocking(move || own_files::renew(&tls, &ca))
            .await?
            .context("cannot renew this node's certificate")?;
        tracing::info!("this node has renewed its certificate");
    }
    Ok(())
}

async fn work_with_leader((calls, tls): Parts, departed: &mut BTreeSet<NodeId>) -> StepResult {
    let context = &*calls.context;
    let earlier = std::mem::take(departed);
    if context.consensus.why_not_participating().is_none() {
        if rules::is_shut_out(&context.view().identities(), context.consensus.id()) {
            // This node may lead until the others have elected another, and must not choose their new
            // secrets.
            return Ok(Step::Idle);
        }
        if context.consensus.is_leader() {
            replace_stolen_secrets(context, &tls).await?;
        }
        report(context, &tls).await?;
        if context.consensus.is_leader() {
            *departed = tidy(&calls, &earlier).await?;
        }
    }
    Ok(Step::Idle)
}

/// See [`theft::replace_secrets`].
async fn replace_stolen_secrets(context: &Context, tls: &Certificates) -> anyhow::Result<()> {
    if !theft::has_exposed_secrets(&context.view().credentials()) {
        return Ok(());
    }
    revoke_long_invitations(context).await?;
    let next = rules::next_authority()?;
    update_if_due(context, &|identities, credentials| {
        let consensus = &context.consensus;
        // Only the leader knows that its own connections to the stolen node are closed.
        if theft::has_exposed_secrets(credentials)
            && consensus.is_leader()
            && !rules::is_shut_out(identities, consensus.id())
        {
            enforce_revocations(context, tls);
            theft::replace_secrets(identities, credentials, &next, context.stamps.now());
        }
    })
    .await
}

/// Cancels the long invitations of workers, which are tokens. This precedes the step that ends the need for
/// it, so that another leader repeats it after a failure.
async fn revoke_long_invitations(context: &Context) -> anyhow::Result<()> {
    for (id, token) in context.view().tokens()? {
        if token.role.is_worker_invitation() {
            store::revoke_token(context, id).await?;
        }
    }
    Ok(())
}

/// Follows a rotation, and reports the result, this node's key and the certificates of its clients.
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
        let tls = tls.clone();
        let step = (rotation.stage, rotation.next.fingerprint);
        let result = blocking(move || own_files::follow(&tls, rotation.stage, &rotation.next)).await?;
        followed = Some((step, result.map_err(|error| format!("{error:#}"))));
    }
    let own = tls.own().context("cannot parse this node's certificate")?;
    let presented = tls.presented();
    let now = context.stamps.now();
    let describe = |shown: &[u8]| certificates::describe(tls, shown, Provenance::default(), now);
    let clients = Vec::from_iter(presented.iter().filter_map(|shown| describe(shown)));
    update_if_due(context, &|identities, credentials| {
        rules::note_key(identities, id, own.key);
        for client in &clients {
            certificates::record(identities, credentials, client.clone());
        }
        if let (Some(rotation), Some((step, result))) = (&mut identities.rotation, &followed)
            && *step == (rotation.stage, rotation.next.fingerprint)
        {
            rotation.reports.insert(id, result.clone());
        }
    })
    .await?;
    tls.forget_presented(&presented);
    Ok(())
}

/// Does the leader's work, and returns the former members. Only those that the `earlier` step has also found
/// lose their keys, so that a node that has requested its own removal still gets the response.
async fn tidy(calls: &LeaderCalls, earlier: &BTreeSet<NodeId>) -> anyhow::Result<BTreeSet<NodeId>> {
    let context = &*calls.context;
    let departed = |identities: &Identities| {
        rules::departed(
            identities,
            &context.member_ids(),
            &context.placement.quorum().awaited(),
        )
    };
    let known = store::read(context, &context.view());
    let now = context.stamps.now();
    let found = departed(&known);
    let mut confirmed = BTreeSet::new();
    for node in &found & earlier {
        confirmed.extend(context.consensus.confirms_removal(node).await.then_some(node));
    }
    // Voiding comes first, so that a node with an earlier clock cannot redeem an invitation whose token is
    // being removed.
    let unused = known
        .invitations
        .iter()
        .find(|(_, old)| old.node.is_none() && old.expires == old.created && rules::is_obsolete(old, now));
    let tokens = unused
        .map(|(id, _)| context.view().invited_tokens(*id))
        .transpose()?;
    if let Some((id, _)) = tokens.as_ref().and_then(|tokens| tokens.last()) {
        // A later step repeats this after a failure.
        if context.view().mount_token(*id).is_some() {
            let _ = mounts::revoke_token(calls, *id).await;
        } else {
            let _ = store::revoke_token(context, *id).await;
        }
    }
    if (known.rotation).is_some_and(|rotation| matches!(rotation.stage, Stage::Issue | Stage::Retire)) {
        revoke_long_invitations(context).await?;
    }
    update_if_due(context, &|identities, credentials| {
        rules::note_members(identities, &context.consensus.members());
        for node in &departed(identities) & &confirmed {
            rules::retire(identities, node);
        }
        let participants = store::participants(context, identities);
        theft::advance(identities, credentials, &participants);
        rules::drop_obsolete(identities, now);
    })
    .await?;
    Ok(found)
}

async fn update_if_due(
    context: &Context,
    change: &(dyn Fn(&mut Identities, &mut Credentials) + Sync),
) -> anyhow::Result<()> {
    let change = |identities: &mut Identities, credentials: &mut Credentials| {
        change(identities, credentials);
        Ok(())
    };
    store::update_if_due(context, &change)
        .await
        .context("cannot update the cluster's identities yet")
}
