//! Asks a mount whether it works, although it may never reply.
//!
//! Invariants: a caller waits at most [`TIMEOUT`]. A mount has at most one question of each kind outstanding,
//! whose reply later callers share. Silence is never taken for a failure.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use nix::errno::Errno;
use nix::sys::statvfs::Statvfs;
use parking_lot::{Condvar, Mutex};
use quorumfs_local::mount_probe::{self, Contact};

const TIMEOUT: Duration = Duration::from_secs(3);
/// No mount has this attribute. The kernel checks no permission for its namespace, so the reply does not need
/// the cluster.
const ABSENT_ATTRIBUTE: &str = "system.quorumfs.absent";

/// What a volume's mount has replied.
#[derive(Clone, derive_more::Display)]
pub enum Condition {
    /// The cluster has responded, with this space.
    #[display("it works")]
    Working(Statvfs),
    /// No reply has come in time, which is not a failure.
    #[display("it is waiting for the cluster")]
    Silent,
    /// The kernel has lost its connection to the mount.
    #[display("its mount process has died")]
    Dead,
    /// The mount runs, and will never work again.
    #[display("its token was revoked, it was fenced, or its directory was deleted")]
    Refused,
}

impl Condition {
    /// Whether only a new mount can help.
    pub fn is_broken(&self) -> bool {
        matches!(self, Condition::Dead | Condition::Refused)
    }
}

#[derive(Default)]
pub struct Probes {
    conditions: Outstanding<Condition>,
    deaths: Outstanding<bool>,
}

impl Probes {
    /// Returns the condition of the mount with this device number, which is at `path`. It asks the cluster.
    pub fn condition(&self, device: &str, path: &Path) -> Condition {
        let ask = |path: PathBuf| match mount_probe::ask(&path) {
            Ok(Contact::Confirmed(usage)) => Condition::Working(usage),
            Ok(Contact::Unknown(_) | Contact::NotYet) => Condition::Silent,
            Err(Errno::ENOTCONN | Errno::ECONNABORTED) => Condition::Dead,
            Err(Errno::EACCES | Errno::ESTALE | Errno::ENOENT) => Condition::Refused,
            // A mount with `timeout=` reports an outage as EIO.
            Err(_) => Condition::Silent,
        };
        self.conditions
            .ask(device, path, ask)
            .unwrap_or(Condition::Silent)
    }

    /// Whether the process of that mount has died. It does not ask the cluster.
    pub fn is_dead(&self, device: &str, path: &Path) -> bool {
        let ask = |path: PathBuf| {
            rustix::fs::getxattr(path, ABSENT_ATTRIBUTE, &mut [0u8; 1][..]) == Err(rustix::io::Errno::NOTCONN)
        };
        self.deaths.ask(device, path, ask).unwrap_or(false)
    }
}

type Reply<T> = Arc<(Mutex<Option<T>>, Condvar)>;

/// The unanswered questions, by device number. A question keeps its filesystem alive, so that number cannot
/// be reused.
struct Outstanding<T>(Arc<Mutex<HashMap<String, Reply<T>>>>);

impl<T> Default for Outstanding<T> {
    fn default() -> Self {
        Outstanding(Arc::default())
    }
}

impl<T: Clone + Send + 'static> Outstanding<T> {
    fn ask(&self, device: &str, path: &Path, question: fn(PathBuf) -> T) -> Option<T> {
        let mut outstanding = self.0.lock();
        if !outstanding.contains_key(device) {
            let all = self.0.clone();
            let key = device.to_string();
            let path = path.to_owned();
            let ask = move || {
                let answer = question(path);
                if let Some(reply) = all.lock().remove(&key) {
                    *reply.0.lock() = Some(answer);
                    reply.1.notify_all();
                }
            };
            std::thread::Builder::new().spawn(ask).ok()?;
        }
        let reply = outstanding.entry(device.to_string()).or_default().clone();
        drop(outstanding);
        let mut answer = reply.0.lock();
        reply
            .1
            .wait_while_for(&mut answer, |answer| answer.is_none(), TIMEOUT);
        answer.clone()
    }
}
