//! Loses the logs of a majority, and follows the disaster recovery of `node/docs/operations.md`.
//!
//! The cluster is idle, and fewer machines are destroyed than each chunk has replicas. The recovery must
//! therefore lose nothing.

use anyhow::{Context as _, ensure};
use quorumfs_node_cluster::membership::recover::{Consent, recover};
use rand::seq::SliceRandom as _;
use rand::{random_bool, random_range};
use serde_json::json;

use crate::nodes::{Node, run_rejoin};
use crate::time::{block_on, sleep_ms, sleep_up_to, wait_until};
use crate::trace::tell_fault;
use crate::truth::site::{Host, Site, Status};

pub async fn strike_and_recover(site: &Site) {
    let view = site.wait_for_view().await;
    if view.f == 0 {
        return;
    }
    wait_for_whole_log(site).await;
    site.is_recovering.set(true);
    let mut hosts = Vec::from_iter(site.members());
    hosts.shuffle(&mut rand::rng());
    hosts.iter().for_each(|host| host.node.machine.kill());
    let voters = hosts.iter().filter(|host| view.voters.contains(&host.node.slot));
    let lost = Vec::from_iter(voters.map(|host| host.node.slot).take(view.f + 1));
    let destroyed = &lost[..random_range(0..site.floor.get()).min(lost.len())];
    tell_fault(format_args!(
        "{lost:?} lose their logs, and {destroyed:?} all their disks"
    ));
    let (mut replaced, survivors): (Vec<_>, Vec<_>) = hosts
        .into_iter()
        .partition(|host| destroyed.contains(&host.node.slot));
    replaced.iter().for_each(|host| replace_machine(site, host));
    let abandoned = Vec::from_iter(replaced.extract_if(.., |_| random_bool(0.5)));
    abandoned
        .iter()
        .for_each(|host| site.set_status(host, Status::Dead));

    let with_logs = survivors.iter().filter(|host| !lost.contains(&host.node.slot));
    let chosen = recover_from_newest(site, with_logs.copied()).await;
    // The administrator needs time to reach the next machine.
    sleep_ms(random_range(0..15_000)).await;
    for host in survivors
        .iter()
        .chain(&replaced)
        .filter(|host| host.node.slot != chosen.slot)
    {
        if !chosen.is_founder {
            host.node.join_through(chosen);
        }
        if !destroyed.contains(&host.node.slot) {
            rejoin(host.node, false).await;
        }
        tell_fault(format_args!("node-{} starts", host.node.slot));
        site.nodes.revive(host.node);
        if random_bool(0.5) {
            sleep_up_to(5_000).await;
        }
    }
    for host in abandoned {
        let slots = [host.node.slot].into();
        tell_fault(format_args!("node-{} is given up", host.node.slot));
        site.note_leaving(&slots);
        site.order(
            "/membership/remove",
            &json!({ "slots": slots, "accept_loss": true }),
        )
        .await;
        site.set_status(host, Status::Removed);
    }
}

/// Waits until the members that should be running have stored and applied all entries.
pub async fn wait_for_whole_log(site: &Site) {
    wait_until("all members have the whole log", async || {
        let all = site.nodes.get_all("/status").await?;
        ensure!(
            all.iter()
                .all(|status| status["applied_index"] == all[0]["applied_index"])
        );
        Ok(())
    })
    .await;
    // A node may apply an entry before it has written it.
    sleep_ms(500).await;
}

/// Makes the one of the stopped `survivors` that has the newest log a cluster of one, and starts it.
pub async fn recover_from_newest(site: &Site, survivors: impl Iterator<Item = &Host>) -> &'static Node {
    let mut candidates = Vec::new();
    for host in survivors {
        let report = host
            .node
            .run_command(|config| block_on(recover(&config, Consent::Look)))
            .await;
        candidates.push((
            report
                .and_then(|report| last_entry(&report))
                .expect("recover examines a survivor"),
            host.node,
        ));
    }
    let (_, chosen) = *candidates
        .iter()
        .max_by_key(|(last, _)| last)
        .expect("a minority has its logs");
    tell_fault(format_args!("the cluster is recovered from node-{}", chosen.slot));
    let recovering = chosen.run_command(|config| block_on(recover(&config, Consent::AcceptLoss)));
    recovering.await.expect("recover --accept-loss succeeds");
    site.nodes.revive(chosen);
    site.wait_for_view().await;
    chosen
}

pub async fn rejoin(node: &'static Node, discards_history: bool) {
    wait_until("recover --rejoin succeeds", async || {
        node.run_command(move |config| run_rejoin(&config, discards_history))
            .await
    })
    .await;
}

fn replace_machine(site: &Site, host: &Host) {
    site.replace_home(host.node);
    for mut disk in host.disks.borrow_mut().drain(1..) {
        site.write_off(host, &mut disk);
    }
    host.write_settings();
}

/// Returns the term and the index that a report of `recover` names.
fn last_entry(report: &str) -> anyhow::Result<(u64, u64)> {
    let number_after = |words: &str| {
        let (_, rest) = report.split_once(words)?;
        rest.split([' ', ',']).next()?.parse().ok()
    };
    number_after(" of term ")
        .zip(number_after("last entry "))
        .with_context(|| format!("no last entry in {report}"))
}
