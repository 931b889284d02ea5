//! Mounts race to create the same name with `mkdir` or O_EXCL. One of them wins, sees success and keeps the
//! name (P4, P5).

use std::collections::BTreeMap;

use parking_lot::Mutex;
use quorumfs_proto::FsError;

use super::{Program, Work};
use crate::files::Mount;
use crate::risk::Receipt;
use crate::time::next_round;

const PATH: &str = "/races";
const ROUND_MS: u64 = 300;

#[derive(Debug, Default, Clone)]
struct Round {
    /// Mounts that have begun, and were not told that the name is taken.
    runners: Vec<u32>,
    /// Mounts whose creation of the name succeeded. There can be more than one only after a crash or an
    /// eviction.
    winners: Vec<(u32, Receipt)>,
}

impl Round {
    fn binding_winners(&self) -> Vec<u32> {
        let binding = self.winners.iter().filter(|(_, receipt)| receipt.is_binding());
        binding.map(|(winner, _)| *winner).collect()
    }
}

#[derive(Default)]
pub struct Races {
    rounds: Mutex<BTreeMap<u64, Round>>,
}

fn is_for_file(round: u64) -> bool {
    !round.is_multiple_of(3)
}

impl Program for Races {
    fn path(&self) -> &'static str {
        PATH
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(mount.mkdir(PATH))
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            let number = next_round(ROUND_MS).await;
            self.rounds
                .lock()
                .entry(number)
                .or_default()
                .runners
                .push(mount.number);
            let path = format!("{PATH}/{number}");
            let made = match is_for_file(number) {
                true => mount.create(&path, mount.number, 100).await,
                false => mount.mkdir(&path).await,
            };
            let mut rounds = self.rounds.lock();
            let round = rounds.entry(number).or_default();
            match made {
                Ok(()) => {
                    round.winners.push((mount.number, mount.risk.receipt()));
                    assert!(
                        round.binding_winners().len() <= 1,
                        "P5: two mounts have made {path}"
                    );
                }
                // The name was taken after this mount was evicted with the file open.
                Err(FsError::Io)
                    if is_for_file(number) && round.runners.len() > 1 && mount.risk.may_be_evicted() => {}
                Err(FsError::Exists) => {
                    let at = round.runners.iter().position(|runner| *runner == mount.number);
                    round.runners.swap_remove(at.expect("it has begun"));
                    assert!(
                        !round.runners.is_empty(),
                        "P4: all were told that another has made {path}"
                    );
                }
                Err(_) => return made,
            }
            Ok(())
        })
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            let names = mount.list(PATH).await?;
            let rounds = self.rounds.lock().clone();
            for (number, round) in rounds {
                let (Some(winner), path) = (round.binding_winners().pop(), format!("{PATH}/{number}")) else {
                    continue;
                };
                assert!(names.contains(&number.to_string()), "P1: {path} is gone");
                if is_for_file(number) {
                    assert_eq!(
                        mount.read(&path).await?,
                        [winner],
                        "P5: {path} is not the winner's"
                    );
                }
            }
            Ok(())
        })
    }
}
