//! A service like a database: one [`server`] at a time keeps several files open below a quota that it often
//! reaches. Nothing that the present owner has synced is ever undone, and no accepted write is dropped
//! without a crash or a conflict (P1).
//!
//! The service stays on its first mount until [`Service::move_away`]. Nobody else writes its files until
//! then, so no absence may cause an error. A server that has been replaced keeps using its handles, and each
//! of them must fail. The [`ledger`] judges the contents.

mod ledger;
mod server;

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use quorumfs_machines::Machine;
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::{FsError, SessionId};
use rand::random_bool;
use tokio::sync::oneshot;

use self::ledger::{Blocks, Log, NOTHING, Promise};
use super::{Program, Work};
use crate::content::{self, unique};
use crate::files::{Mount, Outcome};
use crate::plan::one_of;
use crate::risk::Risk;
use crate::trace::tell;

pub const PATH: &str = "/service";
/// These three files are fully allocated, and only overwritten.
const TABLE: &str = "/service/table";
const DIRECT: &str = "/service/direct";
const MAPPED: &str = "/service/mapped";
/// It grows, shrinks and has holes.
const HEAP: &str = "/service/heap";
const LOG: &str = "/service/log";
/// It uses up the quota with reserved space.
const BALLAST: &str = "/service/ballast";
/// It is replaced and removed by name, and not kept open.
const MANIFEST: &str = "/service/manifest";

const OVERWRITTEN: [&str; 3] = [TABLE, DIRECT, MAPPED];
const OPEN: [&str; 6] = [TABLE, DIRECT, MAPPED, HEAP, LOG, BALLAST];
const CHECKED: [&str; 6] = [TABLE, DIRECT, MAPPED, HEAP, LOG, MANIFEST];
const BLOCKS: usize = 4;

/// The names under which the open files are recovered if their paths are unknown.
static FALLBACK_NAMES: Mutex<BTreeSet<String>> = Mutex::new(BTreeSet::new());

/// Whether `path` is a file of the service or a recovered copy, which may have holes.
pub fn has_file(path: &str) -> bool {
    let is_fallback = |part| FALLBACK_NAMES.lock().contains::<str>(part);
    path.contains(PATH) || path.split(['/', '.']).any(is_fallback)
}

/// A kind of change that a server makes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    Overwrite,
    WriteDirectly,
    WritePages,
    Append,
    Grow,
    Truncate,
    PunchHole,
    FillQuota,
    Rename,
    Remove,
}

impl Action {
    pub const ALL: [Action; 10] = [
        Action::Overwrite,
        Action::WriteDirectly,
        Action::WritePages,
        Action::Append,
        Action::Grow,
        Action::Truncate,
        Action::PunchHole,
        Action::FillQuota,
        Action::Rename,
        Action::Remove,
    ];
}

/// How a service behaves, and how it is moved.
#[derive(Clone, Debug)]
pub struct Script {
    pub actions: Vec<Action>,
    pub block_bytes: usize,
    /// The part of the quota that the blocks never need.
    pub spare_bytes: usize,
    /// Whether a server locks one of its files.
    pub locks: bool,
    /// Whether a new server rewrites all files, and then rests until the old one has ended, so that no later
    /// write hides damage. Otherwise it starts with one file, and works on.
    pub rewrites_all: bool,
    /// Whether the old mount is stopped rather than cut off.
    pub freezes: bool,
    /// Whether an administrator evicts the old mount rather than waits.
    pub evicts: bool,
}

impl Script {
    pub fn draw(has_large_files: bool) -> Script {
        let locks = random_bool(0.4);
        let mut actions = Action::ALL.to_vec();
        actions.retain(|_| random_bool(0.6));
        actions.push(one_of(&[Action::Overwrite, Action::Grow, Action::Append]));
        if random_bool(0.4) {
            // Otherwise few writes meet a full quota.
            actions.extend([Action::FillQuota, Action::Grow, Action::Grow, Action::Truncate].repeat(2));
        }
        Script {
            actions,
            block_bytes: if has_large_files && random_bool(0.2) {
                36_864
            } else {
                4_096
            },
            spare_bytes: one_of(&[20_000, 300_000, 1_000_000]),
            locks,
            rewrites_all: random_bool(0.6),
            freezes: random_bool(0.4),
            // Waiting for a lock costs a minute.
            evicts: random_bool(if locks { 0.8 } else { 0.3 }),
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    Starting,
    /// The server has synced a write, and all its handles.
    Serving,
    /// The server has ended with an error that a fault excuses.
    Failed,
}

/// The mount on which the service is meant to run.
#[derive(Clone, Copy)]
pub struct Owner {
    pub machine: Machine,
    /// Its session when the server started.
    pub session: SessionId,
    pub risk: &'static Risk,
    pub phase: Phase,
    mount: u32,
}

#[derive(Default)]
struct State {
    owner: Option<Owner>,
    /// The number of moves.
    generation: u32,
    /// The mount of a replaced server that still runs.
    former: Option<u32>,
    is_over: bool,
    next_change: Option<oneshot::Sender<()>>,
    files: BTreeMap<&'static str, Blocks>,
    log: Log,
    /// Wrong results of calls. They are reported last, because damage to the files says more.
    complaints: Vec<String>,
}

impl State {
    fn file(&mut self, path: &str) -> &mut Blocks {
        self.files.get_mut(path).expect("the file has blocks")
    }
}

pub struct Service {
    pub script: Script,
    /// Whether no other program uses the mounts.
    is_alone: bool,
    state: Mutex<State>,
}

impl Service {
    pub fn new(script: Script, is_alone: bool) -> Service {
        Service {
            script,
            is_alone,
            state: Mutex::default(),
        }
    }

    pub fn owner(&self) -> Option<Owner> {
        self.state.lock().owner
    }

    pub fn has_former_server(&self) -> bool {
        self.state.lock().former.is_some()
    }

    /// Resolves a millisecond before the server's next change.
    pub fn next_change(&self) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        self.state.lock().next_change = Some(sender);
        receiver
    }

    /// Lets another mount start a server. The owner's tenure must have ended, and it must stay away until
    /// that server is serving.
    pub fn move_away(&self) {
        let mut state = self.state.lock();
        let running = state.owner.take().filter(|owner| !owner.risk.has_crashed());
        state.former = running.map(|owner| owner.mount);
        state.generation += 1;
        state.files.values_mut().for_each(Blocks::change_owner);
        state.log.change_owner();
    }

    /// Makes `mount` the owner if there is none. Returns the generation of the server that it should start,
    /// if any.
    fn claim(&self, mount: &Mount) -> Option<u32> {
        let mut state = self.state.lock();
        if state.former == Some(mount.number) {
            return None;
        }
        let owner = state.owner.get_or_insert(Owner {
            machine: Machine::current().expect("programs are simulated"),
            session: mount.session(),
            risk: mount.risk,
            phase: Phase::Starting,
            mount: mount.number,
        });
        (owner.mount == mount.number && owner.phase == Phase::Starting).then_some(state.generation)
    }

    /// Whether the owner's changes may fail although nobody else has written its files. A conflict of another
    /// program rejects the overwrites that are queued behind it.
    fn may_fail(&self, risk: &Risk) -> bool {
        (risk.may_be_evicted() && !self.is_alone) || risk.was_away_for_a_day()
    }

    fn check(&self, path: &str, bytes: &[u8]) {
        let state = self.state.lock();
        let promise = match state.owner {
            Some(owner) if owner.risk.has_crashed() || self.may_fail(owner.risk) => Promise::Synced,
            _ => Promise::Accepted,
        };
        if path == LOG {
            return state.log.check(path, &content::values_in(path, bytes), promise);
        }
        let hole = vec![0; self.script.block_bytes];
        let value_of = |block| {
            if block == hole {
                NOTHING
            } else {
                content::values_in(path, block)[0]
            }
        };
        let found = Vec::from_iter(bytes.chunks(hole.len()).map(value_of));
        state.files[path].check(path, &found, promise);
    }
}

/// Reads a file through a new handle.
async fn read(mount: &Mount, path: &str) -> Outcome<Vec<u8>> {
    match mount
        .with_file(path, libc::O_RDONLY, async |file| file.bytes().await)
        .await
    {
        Err(FsError::NotFound) if path == MANIFEST => Ok(Vec::new()),
        found => found,
    }
}

impl Program for Service {
    fn path(&self) -> &'static str {
        PATH
    }

    /// A server excuses its own errors, more narrowly.
    fn may_be_rejected(&self) -> bool {
        false
    }

    fn prepare<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            tell(format_args!("{PATH} follows {:?}", self.script));
            let value = unique();
            let block_bytes = self.script.block_bytes;
            let all_blocks = (OVERWRITTEN.len() + 1) * BLOCKS;
            let limits = QuotaLimits {
                bytes: Some((all_blocks * block_bytes + self.script.spare_bytes) as u64),
                inodes: None,
            };
            mount.mkdir(PATH).await?;
            let limit = async |inode| mount.fs.set_quota(inode, Some(limits)).await;
            mount.on("quota of", PATH, limit).await?;
            for path in OPEN {
                let file = mount.open(path, libc::O_WRONLY | libc::O_EXCL).await?;
                if OVERWRITTEN.contains(&path) {
                    file.write_at(0, content::of(value, block_bytes).repeat(BLOCKS).into())
                        .await?;
                }
                file.close().await?;
                // Like a database, it has a user of its own.
                mount.chown(path, 999).await?;
                let inode = mount.stat(path, |file| file.inode).await?;
                FALLBACK_NAMES.lock().insert(format!("file-{inode}"));
            }
            let files = &mut self.state.lock().files;
            files.extend(OVERWRITTEN.map(|path| (path, Blocks::new(BLOCKS, value))));
            files.insert(HEAP, Blocks::new(BLOCKS, NOTHING));
            files.insert(MANIFEST, Blocks::new(1, NOTHING));
            Ok(())
        })
    }

    fn step<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            match self.claim(mount) {
                Some(generation) => server::run(self, mount, generation).await,
                None => Ok(()),
            }
        })
    }

    fn stop(&self) {
        self.state.lock().is_over = true;
    }

    fn check_result<'a>(&'a self, mount: &'a Mount) -> Work<'a> {
        Box::pin(async {
            for path in CHECKED {
                self.check(path, &read(mount, path).await?);
            }
            let complaints = &self.state.lock().complaints;
            assert!(complaints.is_empty(), "P1: {}", complaints.join("; "));
            Ok(())
        })
    }
}
