//! Moves the [`Service`] to another mount while its own is away, and then lets that mount return.
//!
//! The service moves only after the old tenure must have ended, and the old mount returns only after the new
//! server has synced a write. A mount that returned sooner would find no conflict, and rightly go on. Faults
//! of links and mounts could end the absence early, so only faults of nodes strike meanwhile.

use std::time::Duration;

use anyhow::{Context as _, ensure};
use bytes::Bytes;
use quorumfs_machines::elapsed;
use rand::{random_bool, random_range};
use reqwest::Method;

use super::{Faults, both_ways, cut, paused};
use crate::checkers::all_take_part;
use crate::nodes::Nodes;
use crate::plan::{Fault, one_of};
use crate::programs::service::{Owner, Phase, Service};
use crate::risk::EVICTION_TIME;
use crate::time::{sleep_ms, wait_until};
use crate::trace::tell_fault;

/// Covers the mount's last packets, the interval of the leader's checks, its clock rate, and the commit that
/// ends the tenure.
const MARGIN: Duration = Duration::from_secs(6);
/// A server that announces no change in this time has failed, or finds no room for one.
const CHANGE_TIME: Duration = Duration::from_secs(20);

pub async fn move_service(faults: &Faults<'_>) {
    let nodes = &faults.site.nodes;
    let service: &Service = faults.mounts.program().expect("the run has a service");
    let first = started(service).await;
    if first.risk.has_crashed() {
        evict(nodes, first).await;
        service.move_away();
        started(service).await;
    }
    let _either = tokio::time::timeout(CHANGE_TIME, service.next_change()).await;
    let owner = started(service).await;
    let absence = async {
        maybe_strike_node(faults).await;
        if service.script.evicts {
            evict(nodes, owner).await;
        } else {
            outlast_tenure(faults).await;
        }
        if started(service).await.phase == Phase::Serving {
            tell_fault("the service moves");
            service.move_away();
            tokio::join!(started(service), maybe_strike_node(faults));
        }
    };
    if service.script.freezes {
        // The change has then not begun, is in flight, or is buffered.
        tokio::time::sleep(Duration::from_micros(random_range(0..4_000))).await;
        paused(owner.machine, absence).await;
    } else {
        both_ways(&[owner.machine], &faults.members(), cut(), absence).await;
    }
    tell_fault(format_args!("{} is back", owner.machine.name()));
    maybe_strike_node(faults).await;
    wait_until("the replaced server has ended (P6)", async || {
        ensure!(!service.has_former_server(), "it waits");
        Ok(())
    })
    .await;
}

/// Waits until a server has finished its start, or never will.
async fn started(service: &Service) -> Owner {
    wait_until("the service has started (P6)", async || {
        let owner = service.owner().context("no mount runs it")?;
        ensure!(
            owner.phase != Phase::Starting || owner.risk.has_crashed(),
            "{} waits",
            owner.machine.name()
        );
        Ok(owner)
    })
    .await
}

async fn maybe_strike_node(faults: &Faults<'_>) {
    if !faults.plan.faults.is_empty() && random_bool(0.3) {
        let fault = one_of(&[Fault::Kill, Fault::PowerCut, Fault::Pause, Fault::Blackout]);
        Box::pin(faults.strike(fault)).await;
        all_take_part(&faults.site.nodes).await;
    }
}

/// Does what `quorumfs mounts evict` does.
async fn evict(nodes: &Nodes, owner: Owner) {
    tell_fault(format_args!("the session {} is evicted", owner.session));
    owner.risk.note_end_of_session(elapsed());
    let path = format!("/mounts/{:x}", owner.session.0);
    wait_until("a mount is evicted", async || {
        let node = one_of(&nodes.members());
        let (status, text) = nodes.send(node, Method::DELETE, &path, Bytes::new()).await?;
        ensure!(status == 204 || text.contains("no_such_mount"), "{text}");
        Ok(())
    })
    .await;
}

/// Waits for the eviction time under one leader. It does not ask whether the tenure has ended, because that
/// rule is under test.
async fn outlast_tenure(faults: &Faults<'_>) {
    // A mount is not silent while its last request waits for the write leases of a crashed one.
    let evictions = if faults.mounts.has_any_crashed() { 2 } else { 1 };
    let mut known_term = None;
    let mut since = elapsed();
    while elapsed() < since + evictions * EVICTION_TIME + MARGIN {
        if let Some((_, term)) = faults.site.nodes.leader().await
            && known_term.replace(term) != Some(term)
        {
            since = elapsed();
        }
        sleep_ms(1_000).await;
    }
}
