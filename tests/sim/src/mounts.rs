//! The mounting machines of a storm. Each runs all programs of the storm at the same time.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use futures::future::join_all;
use quorumfs_fs::Durability;
use quorumfs_machines::{Machine, elapsed};
use quorumfs_proto::FsError;
use rand::seq::SliceRandom as _;

use crate::files::{Mount, Outcome};
use crate::plan::{Fault, Plan, one_of, some_hardware};
use crate::programs::Program;
use crate::time::{block_on, sleep_ms, sleep_up_to, wait_until};

pub struct Mounts {
    pub machines: Vec<Machine>,
    plan: &'static Plan,
    programs: &'static [Box<dyn Program>],
    addresses: Vec<String>,
    is_over: AtomicBool,
}

impl Mounts {
    pub fn start(
        plan: &'static Plan,
        programs: &'static [Box<dyn Program>],
        addresses: Vec<String>,
    ) -> &'static Mounts {
        let machines = (1..=plan.mounts.len())
            .map(|number| Machine::new(&format!("mount-{number}"), some_hardware()))
            .collect();
        let mounts = &*Box::leak(Box::new(Mounts {
            machines,
            plan,
            programs,
            addresses,
            is_over: false.into(),
        }));
        mounts.revive_all();
        mounts
    }

    /// Mounts on each machine that has no mount.
    pub fn revive_all(&'static self) {
        for (machine, durability) in self.machines.iter().zip(&self.plan.mounts) {
            if !machine.has_process() {
                machine.start(|| block_on(self.work(*durability)));
            }
        }
    }

    /// Lets the programs finish their steps, and unmounts.
    pub async fn end(&self) {
        self.is_over.store(true, Relaxed);
        wait_until("all calls have returned (P6)", async || {
            match self.machines.iter().find(|machine| machine.has_process()) {
                Some(machine) => anyhow::bail!("{} waits", machine.name()),
                None => Ok(()),
            }
        })
        .await;
    }

    async fn work(&self, durability: Durability) {
        let mut addresses = self.addresses.clone();
        addresses.shuffle(&mut rand::rng());
        let mount = &Mount::new(addresses, durability).await;
        join_all(self.programs.iter().map(async |program| {
            // What changes often is not leased, so both paces are needed.
            let pause_ms_max = one_of(&[300, 1_000, 3_000]);
            while !self.is_over.load(Relaxed) {
                self.require_excuse(
                    mount,
                    program.path(),
                    program.needs_session(),
                    program.step(mount).await,
                );
                sleep_up_to(pause_ms_max).await;
                // Steps cost real time, and show little while a storm waits for its last fault to end.
                if elapsed() > 2 * self.plan.length {
                    sleep_ms(2_000).await;
                }
            }
        }))
        .await;
        self.require_excuse(mount, "umount", false, mount.unmount().await);
    }

    /// Calls wait, and do not fail, but where `mount/SEMANTICS.md` says so.
    fn require_excuse(&self, mount: &Mount, who: &str, needs_session: bool, outcome: Outcome) {
        let is_excused = match outcome {
            Ok(()) => true,
            Err(FsError::NoSpace) => self.plan.has(Fault::FullDisks),
            // Where closes are held back, any `fsync` tells of what another program has lost.
            Err(FsError::Io | FsError::Stale) => {
                self.plan.has(Fault::MountLongAway) && (needs_session || !mount.is_strict())
            }
            Err(_) => false,
        };
        assert!(is_excused, "P6: {who} got {outcome:?}");
    }
}
