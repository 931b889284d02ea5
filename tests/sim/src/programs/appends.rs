//! Mounts append to one shared file, and in bursts to logs that usually have a sole writer, who may defer the
//! appends. Each piece is there once, intact and in order. Only a crash of its mount before an `fsync` may
//! lose it, and then all later pieces of that mount too (P1, P4).

use std::collections::BTreeMap;

use parking_lot::Mutex;
use rand::{random_bool, random_range};

use super::{Program, Work};
use crate::bursts;
use crate::content::{some_length, unique};
use crate::files::{Mount, Outcome};
use crate::risk::{Receipt, Risk, next_sequence};

const PATH: &str = "/appended";
const SHARED: &str = "/appended/shared";

#[derive(Clone)]
struct Piece {
    mount: u32,
    began: u64,
    /// Taken when the piece had to be visible: after its `write` with `durability=close`, otherwise after
    /// `fsync` or `close`.
    receipt: Option<Receipt>,
    is_synced: bool,
}

impl Piece {
    /// Whether this piece must precede `other` in their file.
    fn precedes(&self, other: &Piece) -> bool {
        self.receipt.is_some_and(|receipt| {
            if self.mount == other.mount {
                self.began < other.began
            } else {
                receipt.sequence < other.began && (self.is_synced || receipt.is_binding())
            }
        })
    }
}

#[derive(Default)]
pub struct Appends {
    /// The pieces of each file, by value.
    files: Mutex<BTreeMap<String, BTreeMap<u32, Piece>>>,
    /// The current log of each mount.
    logs: Mutex<BTreeMap<u32, (String, &'static Risk)>>,
}

impl Appends {
    async fn create(&self, mount: &Mount, path: &str) -> Outcome {
        mount
            .with_file(path, libc::O_WRONLY | libc::O_EXCL, async |file| {
                file.fsync().await
            })
            .await?;
        self.files.lock().insert(path.to_owned(), BTreeMap::new());
        Ok(())
    }

    fn with_pieces<T>(&self, path: &str, work: impl FnOnce(&mut BTreeMap<u32, Piece>) -> T) -> T {
        work(self.files.lock().get_mut(path).expect("the file was created"))
    }

    fn acknowledge(&self, mount: &Mount, path: &str, values: &[u32], is_synced: bool) {
        self.with_pieces(path, |pieces| {
            for value in values {
                let piece = pieces.get_mut(value).expect("the append has begun");
                piece.receipt.get_or_insert(mount.risk.receipt());
                piece.is_synced |= is_synced;
            }
        });
    }

    async fn append(&self, mount: &Mount, path: &str, lengths: Vec<usize>) -> Outcome {
        let values = Vec::from_iter(lengths.iter().map(|_| unique()));
        mount
            .with_file(path, libc::O_WRONLY | libc::O_APPEND, async |file| {
                for (value, length) in values.iter().zip(lengths) {
                    let piece = Piece {
                        mount: mount.number,
                        began: next_sequence(),
                        receipt: None,
                        is_synced: false,
                    };
                    self.with_pieces(path, |pieces| pieces.insert(*value, piece));
                    file.append(*value, length).await?;
                    if mount.is_strict() {
                        self.acknowledge(mount, path, &[*value], true);
                    }
                }
                if random_bool(0.15) {
                    file.fsync().await?;
                    self.acknowledge(mount, path, &values, true);
                }
                Ok(())
            })
            .await?;
        self.acknowledge(mount, path, &values, false);
        Ok(())
    }

    async fn append_to_own_log(&self, mount: &Mount) -> Outcome {
        let current = self.logs.lock().get(&mount.number).map(|(path, _)| path.clone());
        let path = match current {
            Some(path) if random_bool(0.8) => path,
            _ => {
                let directory = format!("{PATH}/{}", unique());
                let path = format!("{directory}/log");
                mount.mkdir(&directory).await?;
                self.create(mount, &path).await?;
                self.logs.lock().insert(mount.number, (path.clone(), mount.risk));
                path
            }
        };
        let lengths = Vec::from_iter((0..random_range(1..=4)).map(|_| random_range(20..300)));
        self.append(mount, &path, lengths).await?;
        // Appends are frequent, and would leave few faults for the bursts of other programs.
        if random_bool(0.5) {
            bursts::note_end();
        }
        Ok(())
    }

    /// Chooses the log of a mount that is away, and occasionally any log.
    fn log_to_disturb(&self) -> Option<String> {
        let logs = self.logs.lock();
        let (path, _) = logs
            .values()
            .find(|(_, risk)| random_bool(if risk.is_away() { 0.4 } else { 0.05 }))?;
        Some(path.clone())
    }
}

fn check(path: &str, values: &[u32], mut missing: BTreeMap<u32, Piece>) {
    let mut present: Vec<Piece> = Vec::new();
    for value in values {
        let piece = missing
            .remove(value)
            .unwrap_or_else(|| panic!("P4: {path} has {value} twice"));
        assert!(
            !present.iter().any(|earlier| piece.precedes(earlier)),
            "P5: {path} has {value} behind a later one"
        );
        present.push(piece);
    }
    for (value, piece) in missing {
        let Some(receipt) = piece.receipt else {
            continue;
        };
        assert!(
            !piece.is_synced && !receipt.must_survive(),
            "P1: {path} lacks {value}"
        );
        assert!(
            !present
                .iter()
                .any(|other| other.mount == piece.mount && other.began > piece.began),
            "P1: {path} lacks {value}, but has a later piece of the same mount"
        );
    }
}

impl Program for Appends {
    fn path(&self) -> &'static str {
        PATH
    }

    fn may_be_rejected(&self) -> bool {
        false
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            mount.mkdir(PATH).await?;
            self.create(mount, SHARED).await
        })
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            if let Some(path) = self.log_to_disturb() {
                self.append(mount, &path, vec![some_length()]).await
            } else if random_bool(0.5) {
                self.append(mount, SHARED, vec![some_length()]).await
            } else {
                self.append_to_own_log(mount).await
            }
        })
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            let files = self.files.lock().clone();
            for (path, pieces) in files {
                check(&path, &mount.read(&path).await?, pieces);
            }
            Ok(())
        })
    }
}
