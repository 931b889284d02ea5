//! The client machines of a run. Each has one mount and runs all workloads concurrently.

use std::any::Any;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use quorumfs_fs::Durability;
use quorumfs_machines::{Machine, elapsed};
use quorumfs_proto::FsError;
use rand::seq::SliceRandom as _;

use crate::files::{Mount, Outcome};
use crate::judge;
use crate::nodes::Nodes;
use crate::plan::{Fault, Plan, one_of};
use crate::processes::Process;
use crate::programs::Program;
use crate::risk::Risk;
use crate::time::{block_on, sleep_ms, sleep_up_to, wait_until};

/// A link that loses this share of its packets may stall a connection for seconds.
const STALLING_LOSS: f64 = 0.2;

pub struct Mounts {
    pub machines: Vec<Machine>,
    plan: &'static Plan,
    programs: &'static [Box<dyn Program>],
    addresses: Vec<String>,
    /// The time from which the programs slow down.
    busy_until: Duration,
    is_over: AtomicBool,
    had_full_disks: AtomicBool,
    /// The fault records of each machine's mount processes. The last record belongs to the current process.
    risks: Mutex<BTreeMap<Machine, Vec<&'static Risk>>>,
}

impl Mounts {
    pub fn start(
        plan: &'static Plan,
        programs: &'static [Box<dyn Program>],
        addresses: Vec<String>,
    ) -> &'static Mounts {
        let new_machine = |(number, uplink_mbit): (usize, &Option<u64>)| {
            let machine = Machine::new(&format!("mount-{number}"), plan.some_hardware());
            machine.set_uplink(uplink_mbit.map(|mbit| mbit * 1_000_000));
            machine
        };
        let machines = (1..).zip(&plan.uplinks_mbit).map(new_machine).collect();
        let mounts = &*Box::leak(Box::new(Mounts {
            machines,
            plan,
            programs,
            addresses,
            busy_until: elapsed() + 3 * plan.length / 2,
            is_over: false.into(),
            had_full_disks: false.into(),
            risks: Mutex::default(),
        }));
        mounts.revive_all();
        mounts
    }

    /// Mounts on each machine that has no mount.
    pub fn revive_all(&'static self) {
        for (machine, durability) in self.machines.iter().zip(&self.plan.mounts) {
            if !machine.has_process() {
                let risk = Risk::new(*durability == Durability::Fsync);
                risk.note_start(elapsed());
                self.risks.lock().entry(*machine).or_default().push(risk);
                machine.start(move || block_on(self.work(*durability, risk)));
            }
        }
    }

    /// Chooses the victim of a fault, preferably a mount that defers changes.
    pub fn choose(&self) -> Machine {
        let (first, second) = (one_of(&self.machines), one_of(&self.machines));
        if self.risk_of(first).defers() {
            first
        } else {
            second
        }
    }

    /// Returns the risk of the latest mount process on `machine`.
    pub fn risk_of(&self, machine: Machine) -> &'static Risk {
        self.risks.lock()[&machine]
            .last()
            .expect("the machine has mounted")
    }

    /// Returns the program of the type `P`, if the run has one.
    pub fn program<P: Program>(&self) -> Option<&'static P> {
        self.programs
            .iter()
            .find_map(|program| (program.as_ref() as &dyn Any).downcast_ref())
    }

    pub fn has_any_crashed(&self) -> bool {
        self.risks
            .lock()
            .values()
            .flatten()
            .any(|risk| risk.has_crashed())
    }

    pub fn note_full_disks(&self) {
        self.had_full_disks.store(true, Relaxed);
    }

    /// Keeps recording which mounts are away. It polls the machines, because faults overlap and end each
    /// other early.
    pub async fn watch(&self, nodes: &Nodes) {
        loop {
            let members = Vec::from_iter(nodes.members().iter().map(|node| node.machine));
            // While the members change, the quorum may be that of three nodes.
            let voters = if self.plan.has(Fault::Members) {
                3
            } else {
                members.len()
            };
            let quorum = voters / 2 + 1;
            for machine in &self.machines {
                self.risk_of(*machine)
                    .observe(is_away(*machine, &members, quorum), elapsed());
            }
            sleep_ms(100).await;
        }
    }

    /// Lets the programs finish their steps, and unmounts.
    pub async fn end(&self) {
        self.is_over.store(true, Relaxed);
        self.programs.iter().for_each(|program| program.stop());
        wait_until("all calls have returned (P6)", async || {
            match self.machines.iter().find(|machine| machine.has_process()) {
                Some(machine) => anyhow::bail!("{} waits", machine.name()),
                None => Ok(()),
            }
        })
        .await;
    }

    async fn work(&self, durability: Durability, risk: &'static Risk) {
        let mut addresses = self.addresses.clone();
        addresses.shuffle(&mut rand::rng());
        let mount = &Mount::at_risk(addresses, None, durability, risk).await;
        join_all(self.programs.iter().map(async |program| {
            // Frequently changed inodes are not leased, so both fast and slow workloads are needed.
            let pause_ms_max = one_of(&[300, 1_000, 3_000]);
            let process = Process::start();
            while !self.is_over.load(Relaxed) {
                self.require_excuse(mount, program.as_ref(), process.run(program.step(mount)).await);
                sleep_up_to(pause_ms_max).await;
                // Steps cost real time, and show little while a run waits for its last fault to end.
                if elapsed() > self.busy_until && !crate::bursts::is_awaited() {
                    sleep_ms(2_000).await;
                }
            }
        }))
        .await;
        if self.had_full_disks.load(Relaxed) {
            // The mount keeps its queue while the disks are full, and may not have retried since they were
            // emptied.
            wait_until(
                "a mount commits its queue after the disks were full (P6)",
                async || {
                    anyhow::ensure!(mount.fs.commit_all().await != Err(FsError::NoSpace), "ENOSPC");
                    Ok(())
                },
            )
            .await;
        }
        let unmounted = mount.unmount().await;
        assert!(
            unmounted.is_ok()
                || (unmounted == Err(FsError::Io) && (risk.may_be_evicted() || judge::was_overtaken(risk))),
            "P6: umount got {unmounted:?}"
        );
    }

    /// Calls must block rather than fail, except where `node/docs/semantics.md` allows an error. The
    /// [`crate::judge`] has already found a cause for each EIO and ESTALE; this limits them by workload.
    fn require_excuse(&self, mount: &Mount, program: &dyn Program, outcome: Outcome) {
        let risk = mount.risk;
        let is_excused = match outcome {
            Ok(()) => true,
            Err(FsError::NoSpace) => self.had_full_disks.load(Relaxed),
            Err(FsError::Io) if judge::was_overtaken(risk) && !program.needs_session() => true,
            Err(FsError::Io | FsError::Stale) => {
                (risk.may_be_evicted() && !mount.is_strict() && program.may_be_rejected())
                    || (risk.may_be_evicted() && program.may_conflict() && outcome == Err(FsError::Io))
                    || (risk.may_have_lost_session() && program.needs_session())
            }
            Err(_) => false,
        };
        assert!(is_excused, "P6: {} got {outcome:?}", program.path());
    }
}

/// Whether a mount is stopped, or partitioned from a node that could be a leader with a quorum.
fn is_away(mount: Machine, members: &[Machine], quorum: usize) -> bool {
    let loss = |one: Machine, other: Machine| one.link_to(other).loss.max(other.link_to(one).loss);
    let reaches_quorum = |node: Machine| {
        let reached = members.iter().filter(|other| loss(node, **other) < 1.0);
        reached.count() >= quorum
    };
    mount.is_paused()
        || members
            .iter()
            .any(|node| loss(mount, *node) >= STALLING_LOSS && reaches_quorum(*node))
}
