//! Injects and heals each kind of fault. Faults overlap, so one may end another early. Once all have ended,
//! every machine is running.

mod failover;

use std::path::Path;
use std::time::Duration;

use anyhow::ensure;
use quorumfs_machines::{Link, Machine};
use quorumfs_node_cluster::membership::formats::{CONTENT_DIRECTORY, LOG_DIRECTORY, METADATA_FILE};
use rand::seq::SliceRandom as _;
use rand::{random_bool, random_range};
use serde_json::json;

use crate::bursts;
use crate::calls::cut_power_at_next_commit;
use crate::mounts::Mounts;
use crate::nodes::{DATA_DIRECTORY, Node};
use crate::plan::{Fault, Plan, one_of};
use crate::risk::next_sequence;
use crate::time::{sleep_ms, sleep_up_to, some_time, wait_until};
use crate::trace::tell_fault;
use crate::truth::site::{Site, Status};

/// Longer than leases and elections take.
const LASTS_MS_MAX: u64 = 6_000;
const DAY: Duration = Duration::from_secs(86_400);

pub struct Faults<'a> {
    pub plan: &'a Plan,
    pub site: &'a Site,
    pub mounts: &'static Mounts,
}

async fn a_while() {
    sleep_up_to(LASTS_MS_MAX).await;
}

fn names(machines: &[Machine]) -> String {
    Vec::from_iter(machines.iter().map(|machine| machine.name())).join(" ")
}

pub fn cut() -> Link {
    Link {
        loss: 1.0,
        ..Link::default()
    }
}

/// Changes the links from some machines to others while `meanwhile` lasts.
pub async fn with_links(from: &[Machine], to: &[Machine], link: Link, meanwhile: impl Future<Output = ()>) {
    let pairs = || {
        from.iter().flat_map(|one| {
            to.iter()
                .filter(move |other| one != *other)
                .map(move |other| (one, other))
        })
    };
    tell_fault(format_args!("from {} to {}: {link:?}", names(from), names(to)));
    pairs().for_each(|(one, other)| one.set_link(*other, link));
    meanwhile.await;
    pairs().for_each(|(one, other)| one.set_link(*other, Link::default()));
}

pub async fn both_ways(
    some: &[Machine],
    others: &[Machine],
    link: Link,
    meanwhile: impl Future<Output = ()>,
) {
    with_links(some, others, link, with_links(others, some, link, meanwhile)).await;
}

pub async fn paused(machine: Machine, meanwhile: impl Future<Output = ()>) {
    tell_fault(format_args!("{} is paused", machine.name()));
    machine.set_paused(true);
    meanwhile.await;
    machine.set_paused(false);
}

fn flip_bits(machine: Machine, part: &str, count: usize) {
    for (file, offset) in (0..count).filter_map(|_| machine.flip_bit(&Path::new(DATA_DIRECTORY).join(part))) {
        tell_fault(format_args!(
            "{}: a bit flips at {offset} of {}",
            machine.name(),
            file.display()
        ));
    }
}

impl Faults<'_> {
    /// Returns when the fault has ended.
    pub async fn strike(&self, fault: Fault) {
        let needs_leader = matches!(
            fault,
            Fault::MountDiesWithLeader | Fault::MountAwayAtFailover | Fault::QuorumAway
        );
        let node = match self.site.nodes.leader().await {
            Some((leader, _)) if needs_leader || random_bool(0.5) => leader,
            _ => one_of(&self.site.nodes.members()),
        };
        let mount = self.mounts.choose();
        let victim = match fault {
            Fault::MountCrash
            | Fault::MountAway
            | Fault::MountEvicted
            | Fault::MountLongAway
            | Fault::MountAwayForADay
            | Fault::MountDiesWithLeader
            | Fault::MountAwayAtFailover
            | Fault::Shutdown
            | Fault::QuorumAway => {
                if random_bool(0.75) {
                    bursts::wait_for_next(mount).await;
                }
                mount
            }
            Fault::FullDisks if random_bool(0.5) => {
                bursts::wait_for_next(mount).await;
                node.machine
            }
            Fault::ClockJump | Fault::OneWay | Fault::BadLinks | Fault::Busy if random_bool(0.4) => mount,
            _ => node.machine,
        };
        tell_fault(format_args!("{fault:?} at {}", victim.name()));
        self.strike_at(fault, node, victim).await;
        tell_fault(format_args!("{fault:?} at {} is over", victim.name()));
    }

    fn members(&self) -> Vec<Machine> {
        self.site
            .nodes
            .members()
            .iter()
            .map(|node| node.machine)
            .collect()
    }

    async fn strike_at(&self, fault: Fault, node: &'static Node, victim: Machine) {
        let members = self.members();
        let alone = [victim];
        let all = [&members[..], &self.mounts.machines].concat();
        let is_with_victim = |machine: &Machine| *machine == victim || random_bool(0.4);
        match fault {
            Fault::Kill => self.down(node, Machine::kill).await,
            Fault::PowerCut => self.down(node, Machine::cut_power).await,
            Fault::Wipe => {
                cut_power_at_next_commit(&alone).await;
                self.site.replace_home(node);
                self.down(node, |_| ()).await;
            }
            Fault::Terminate => {
                node.stop().await;
                self.down(node, |_| ()).await;
            }
            Fault::Blackout => {
                match random_bool(0.5) {
                    true => members.into_iter().for_each(Machine::cut_power),
                    false => {
                        let part =
                            Path::new(DATA_DIRECTORY).join(one_of(&[LOG_DIRECTORY, CONTENT_DIRECTORY]));
                        members
                            .iter()
                            .for_each(|machine| machine.set_stalling(Some(&part)));
                        cut_power_at_next_commit(&members).await;
                        members.iter().for_each(|machine| machine.set_stalling(None));
                    }
                }
                // The order of the restarts decides which entries are kept.
                futures::future::join_all(
                    self.site
                        .nodes
                        .members()
                        .into_iter()
                        .map(|node| self.down(node, |_| ())),
                )
                .await;
            }
            Fault::BlackoutAtElection => self.blackout_at_election().await,
            Fault::Pause => paused(victim, a_while()).await,
            Fault::Isolation => both_ways(&alone, &all, cut(), a_while()).await,
            Fault::Partition => {
                let (some, others): (Vec<_>, Vec<_>) = all.into_iter().partition(is_with_victim);
                both_ways(&some, &others, cut(), a_while()).await;
            }
            Fault::OneWay if random_bool(0.5) => with_links(&alone, &all, cut(), a_while()).await,
            Fault::OneWay => with_links(&all, &alone, cut(), a_while()).await,
            Fault::CutPair => both_ways(&alone, &[one_of(&all)], cut(), a_while()).await,
            Fault::BadLinks => {
                let link = Link {
                    delay: some_time(500),
                    loss: one_of(&[0.0, 0.02, 0.2]),
                    ..Link::default()
                };
                both_ways(&alone, &all, link, a_while()).await;
            }
            Fault::ClockJump => {
                victim.set_clock_error(one_of(&[-86_400, -100, -2, 2, 100, 86_400]));
                a_while().await;
                victim.set_clock_error(0);
            }
            Fault::Busy => {
                victim.set_lag(some_time(300));
                a_while().await;
                victim.set_lag(Duration::ZERO);
            }
            Fault::SlowDisks => {
                let slow = Vec::from_iter(members.into_iter().filter(is_with_victim));
                tell_fault(format_args!("slow: {}", names(&slow)));
                slow.iter()
                    .for_each(|machine| machine.set_flush_time(some_time(2_500)));
                a_while().await;
                slow.iter()
                    .for_each(|machine| machine.set_flush_time(self.plan.some_flush_time()));
            }
            Fault::FullDisks | Fault::NearlyFullDisks => {
                let full = Vec::from_iter(members.into_iter().filter(is_with_victim));
                tell_fault(format_args!("full: {}", names(&full)));
                self.mounts.note_full_disks();
                let filled = self
                    .site
                    .nodes
                    .all
                    .iter()
                    .filter(|node| full.contains(&node.machine));
                self.site.filled.borrow_mut().extend(filled.map(|node| node.slot));
                for machine in &full {
                    let free_bytes = if fault == Fault::FullDisks {
                        one_of(&[0, 64 << 10, 10 << 20])
                    } else {
                        // A node keeps 32 MiB of a simulated disk free, and needs more than that to grant
                        // write leases.
                        one_of(&[31 << 20, (32 << 20) + (100 << 10), 33 << 20, 40 << 20, 72 << 20])
                    };
                    machine.fill_disk(Some(free_bytes));
                }
                a_while().await;
                full.iter().for_each(|machine| machine.fill_disk(None));
            }
            Fault::MountCrash => {
                self.mounts.risk_of(victim).note_crash();
                // A silent crash costs a minute, until the session expires.
                if random_bool(0.1) {
                    victim.cut_power()
                } else {
                    victim.kill()
                }
                sleep_up_to(2_000).await;
                self.mounts.revive_all();
            }
            Fault::MountDiesWithLeader => {
                self.mounts.risk_of(victim).note_crash();
                victim.cut_power();
                self.down(node, Machine::cut_power).await;
                self.mounts.revive_all();
            }
            Fault::MountAwayAtFailover => {
                let away = paused(victim, sleep_ms(random_range(3_000..LASTS_MS_MAX)));
                tokio::join!(away, self.down(node, Machine::kill));
            }
            Fault::QuorumAway => {
                let followers = members.iter().filter(|member| **member != node.machine);
                futures::future::join_all(followers.map(|follower| paused(*follower, sleep_ms(17_000))))
                    .await;
                if random_bool(0.7) {
                    paused(victim, sleep_ms(random_range(3_000..LASTS_MS_MAX))).await;
                }
            }
            Fault::MountAway | Fault::MountEvicted | Fault::MountLongAway => {
                let away = sleep_ms(match fault {
                    Fault::MountAway => one_of(&[3_000, random_range(0..LASTS_MS_MAX)]),
                    Fault::MountEvicted => 20_000,
                    _ => one_of(&[70_000, random_range(58_000..80_000)]),
                });
                if random_bool(0.5) {
                    paused(victim, away).await;
                } else {
                    both_ways(&alone, &all, cut(), away).await;
                }
            }
            Fault::MountAwayForADay => paused(victim, self.let_a_day_pass(victim, &all)).await,
            Fault::FlippedBits => {
                let part = one_of(&[LOG_DIRECTORY, METADATA_FILE, CONTENT_DIRECTORY]);
                self.site
                    .harm_home(node, || flip_bits(victim, part, random_range(1..10)));
                if random_bool(0.5) {
                    self.down(node, Machine::kill).await;
                }
            }
            Fault::RottenMajority => self.rot_majority().await,
            Fault::Members => self.change_members().await,
            Fault::ServiceMoves => Box::pin(failover::move_service(self)).await,
            Fault::Shutdown => self.shut_down().await,
        }
    }

    /// No other fault is active, so everything that returned before the first signal must survive.
    async fn shut_down(&self) {
        let began = next_sequence();
        let mut nodes = self.site.nodes.members();
        nodes.shuffle(&mut rand::rng());
        let gap_ms_max = one_of(&[0, 100, 2_000]);
        for node in &nodes {
            node.terminate();
            sleep_up_to(gap_ms_max).await;
        }
        wait_until("all nodes end after SIGTERM", async || {
            ensure!(nodes.iter().all(|node| !node.machine.has_process()), "one runs");
            Ok(())
        })
        .await;
        for machine in &self.mounts.machines {
            self.mounts.risk_of(*machine).note_sync(began);
            self.mounts.risk_of(*machine).note_crash();
            machine.kill();
        }
        self.site.nodes.revive_all();
        self.mounts.revive_all();
    }

    async fn down(&self, node: &'static Node, how: fn(Machine)) {
        how(node.machine);
        a_while().await;
        self.site.nodes.revive(node);
    }

    /// Simulating a day of heartbeats would take half an hour. Once the session has expired, only the clocks
    /// can tell the difference.
    async fn let_a_day_pass(&self, sleeper: Machine, all: &[Machine]) {
        sleep_ms(70_000).await;
        // Another fault may have restarted or resumed the mount.
        if sleeper.is_paused() {
            self.mounts.risk_of(sleeper).note_day_away();
            sleeper.skip_time(DAY);
            for machine in all.iter().filter(|machine| **machine != sleeper) {
                machine.set_clock_error(DAY.as_secs() as i64);
            }
            sleep_ms(5_000).await;
        }
    }

    /// A lost vote does harm only if the node is asked again in the same term, which random runs hardly ever
    /// produce. This fault therefore checks the votes directly: a majority must remember the elected leader.
    async fn blackout_at_election(&self) {
        let Some((old, old_term)) = self.site.nodes.leader().await else {
            return;
        };
        let members = self.members();
        members
            .iter()
            .for_each(|machine| machine.set_flush_time(Duration::from_millis(150)));
        old.machine.kill();
        let mut elected = old_term;
        for _ in 0..60 {
            sleep_ms(50).await;
            if let Some((_, term)) = self
                .site
                .nodes
                .leader()
                .await
                .filter(|(_, term)| *term > old_term)
            {
                elected = term;
                break;
            }
        }
        for machine in &members {
            machine.cut_power();
            machine.set_flush_time(self.plan.some_flush_time());
        }
        with_links(&members, &members, cut(), async {
            self.site.nodes.revive_all();
            sleep_ms(1_000).await;
            let terms = Vec::from_iter(
                self.site
                    .nodes
                    .get_all("/status")
                    .await
                    .iter()
                    .flatten()
                    .filter_map(|status| status["term"].as_u64()),
            );
            let behind = terms.iter().filter(|term| **term < elected).count();
            assert!(
                behind <= members.len() / 2,
                "a leader was elected in term {elected}, and the nodes remember {terms:?}"
            );
        })
        .await;
    }

    /// The leader is spared, and the fault is injected when it has all entries. Nodes without metadata cannot
    /// lead, and do not vote for a node that is behind.
    async fn rot_majority(&self) {
        let members = self.members();
        both_ways(&self.mounts.machines, &members, cut(), sleep_ms(3_000)).await;
        let Some((leader, _)) = self.site.nodes.leader().await else {
            return;
        };
        let others = members.iter().filter(|machine| **machine != leader.machine);
        others.clone().for_each(|machine| machine.kill());
        // Compaction goes on without the mounts, and the followers may have written its entries before the
        // leader.
        sleep_ms(3_000).await;
        leader.machine.kill();
        others
            .take(members.len() / 2 + 1)
            .for_each(|machine| flip_bits(*machine, METADATA_FILE, 20));
        self.site.nodes.revive_all();
    }

    async fn change_members(&self) {
        let mut staying = Vec::from_iter(self.site.nodes.all);
        if self.site.nodes.members().len() < staying.len() {
            let spare = self.site.with_status(Status::Spare);
            return spare.for_each(|host| self.site.set_status(host, Status::Member));
        }
        staying.shuffle(&mut rand::rng());
        let leaving = staying.split_off(3);
        let slots = leaving.iter().map(|node| node.slot).collect();
        self.site.note_leaving(&slots);
        let request = json!({ "slots": slots });
        tell_fault(format_args!("to be removed: {request}"));
        wait_until("two members are removed", async || {
            let answer = self
                .site
                .nodes
                .post(one_of(&staying), "/membership/remove", &request)
                .await;
            for node in &staying {
                let view = self.site.nodes.get(node, "/membership").await?;
                ensure!(
                    view["members"].as_array().map(Vec::len) == Some(staying.len()),
                    "{answer:?}, {view}"
                );
            }
            Ok(())
        })
        .await;
        for slot in slots {
            self.site.set_status(&self.site.hosts[slot - 1], Status::Removed);
        }
    }
}
