//! Two mounts take turns creating names in one directory. They and any third mount check its size and its
//! names meanwhile (P5).

use parking_lot::Mutex;
use rand::{random_bool, random_range};

use super::names::Names;
use super::{Program, Work};
use crate::bursts;
use crate::files::{Mount, Outcome};
use crate::plan::one_of;
use crate::risk::Risk;
use crate::time::{next_round, sleep_ms};

const PATH: &str = "/turns";
const ROUND_MS: u64 = 1_500;
const TURNS_PER_ROUND: usize = 5;
const LOOKS_PER_TURN: usize = 3;
/// Bounds the CPU time of a long run.
const NAMES_MAX: usize = 100;

pub struct Turns {
    names: Names,
    creators: Mutex<Vec<(u32, &'static Risk)>>,
    /// The share of the rounds in which a third mount looks. The leader treats a directory with only two
    /// users differently.
    visit_probability: f64,
    /// A removal can hide an old size, so most runs have none.
    removal_probability: f64,
    /// The pause before a look. Depending on the disks, the creations then overlap or alternate.
    pause_ms_max: u64,
}

impl Turns {
    pub fn new() -> Turns {
        Turns {
            names: Names::new(PATH.to_owned(), 0),
            creators: Mutex::default(),
            visit_probability: one_of(&[0.2, 1.0]),
            removal_probability: one_of(&[0.0, 0.0, 0.3]),
            pause_ms_max: one_of(&[2, 10, 60]),
        }
    }

    /// Makes `mount` a creator if a place is free, and returns whether it is one.
    fn enlist(&self, mount: &Mount) -> bool {
        let mut creators = self.creators.lock();
        creators.retain(|(number, risk)| *number != mount.number && !risk.has_crashed());
        let has_place = creators.len() < 2;
        if has_place {
            creators.push((mount.number, mount.risk));
        }
        has_place
    }

    async fn look(&self, mount: &Mount) -> Outcome {
        for _ in 0..LOOKS_PER_TURN {
            sleep_ms(random_range(1..=self.pause_ms_max)).await;
            match random_range(0..10) {
                0 => drop(self.names.check_listing(mount).await?),
                1..4 => self.names.check_lookup(mount).await?,
                _ => self.names.check_size(mount).await?,
            }
        }
        Ok(())
    }
}

impl Program for Turns {
    fn path(&self) -> &'static str {
        PATH
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(mount.mkdir(PATH))
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            next_round(ROUND_MS).await;
            if self.names.created() >= NAMES_MAX {
                return self.look(mount).await;
            }
            if self.enlist(mount) {
                for _ in 0..TURNS_PER_ROUND {
                    self.names.create(mount).await?;
                    self.look(mount).await?;
                    if random_bool(self.removal_probability) {
                        self.names.remove(mount).await?;
                    }
                }
                bursts::note_end();
            } else if random_bool(self.visit_probability) {
                // It arrives when the others are already taking turns.
                sleep_ms(random_range(0..5 * self.pause_ms_max)).await;
                for _ in 0..TURNS_PER_ROUND {
                    self.look(mount).await?;
                }
            }
            Ok(())
        })
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            self.names.check_listing(mount).await?;
            self.names.check_size(mount).await
        })
    }
}
