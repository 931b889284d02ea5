//! A client's side of `top`: the programs and paths that keep the mounts on this machine busy.
//!
//! It reads only a virtual attribute of each mount, so it needs neither a token nor a quorum. The mount
//! decides who may read it. Users choose the names of programs and files, so none is printed with its control
//! characters.

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::mpsc::Receiver;
use std::time::{Duration, Instant};

use anyhow::{Context as _, anyhow, bail, ensure};
use nix::unistd::User;
use quorumfs_api::load::{ACTIVITY_ATTRIBUTE, ACTIVITY_IDLE_S_MAX, ACTIVITY_PERIOD_S_MIN, Activity, Work};
use quorumfs_local::file_errors::FileContext as _;
use quorumfs_local::joined_mounts::{FILESYSTEM_TYPE, JoinedMount};
use quorumfs_local::output::Column::{Left, Right};
use quorumfs_local::output::{printable, size, table};
use quorumfs_local::progress::in_background;
use quorumfs_proto::limits::XATTR_VALUE_BYTES_MAX;
use quorumfs_runtime::mount_table;
use rustix::io::Errno;
use serde_json::json;

use super::sample::Sample;

/// A mount replies from memory, so it takes longer only if it is stopped or has never reached its cluster.
const REPLY_TIMEOUT: Duration = Duration::from_secs(3);

/// Returns the time that one sample covers: as much of `interval` as a mount records between two reads.
pub fn period(interval: Duration) -> Duration {
    let [least, most] = [ACTIVITY_PERIOD_S_MIN, ACTIVITY_IDLE_S_MAX / 2].map(Duration::from_secs);
    interval.clamp(least, most)
}

pub struct Watcher(Vec<WatchedMount>);

struct WatchedMount {
    directory: PathBuf,
    /// The read that is in progress. A mount that hangs thus blocks only one thread.
    reading: Option<Receiver<anyhow::Result<Activity>>>,
}

impl Watcher {
    /// Watches the mount that contains `path`, or those that `join` has set up.
    pub fn of(path: Option<&Path>) -> anyhow::Result<Watcher> {
        let path = path
            .map(|path| path.canonicalize().or_cannot("resolve", path))
            .transpose()?;
        let mut mounts = mount_table::read().context("cannot read the mount table")?;
        if let Some(path) = &path {
            let around = mounts.iter().filter(|mount| path.starts_with(&mount.path));
            let innermost = around.max_by_key(|mount| mount.path.as_os_str().len());
            let Some(mount) = innermost.filter(|mount| mount.kind == FILESYSTEM_TYPE) else {
                bail!(
                    "{} is not in a QuorumFS mount; `findmnt -t {FILESYSTEM_TYPE}` lists them",
                    path.display()
                );
            };
            let device = mount.device.clone();
            mounts.retain(|mount| mount.device == device);
        } else {
            let joined = JoinedMount::all();
            mounts.retain(|mount| joined.iter().any(|joined| joined.directory == mount.path));
        }
        // Bind mounts repeat a device, and only the root of a mount has the attribute.
        let mut devices = HashSet::new();
        mounts.retain(|mount| {
            mount.kind == FILESYSTEM_TYPE && mount.root == "/" && devices.insert(mount.device.clone())
        });
        ensure!(
            !mounts.is_empty(),
            "the filesystem is not mounted here, or only through a bind mount; check `quorumfs status`, and run this on the host"
        );
        let watched = mounts.into_iter().map(|mount| WatchedMount {
            directory: mount.path,
            reading: None,
        });
        Ok(Watcher(watched.collect()))
    }

    /// Has the mounts record for `period`, and returns the result, with the busiest mount first.
    pub fn sample(&mut self, period: Duration) -> Sample {
        self.read_all();
        std::thread::sleep(period);
        let results = self.read_all();
        let mut mounts = Vec::from_iter(self.0.iter().map(|mount| &mount.directory).zip(results));
        let weight = |result: &anyhow::Result<Activity>| {
            let programs = result.iter().flat_map(|activity| &activity.programs);
            programs.map(|program| program.work.weight()).sum::<f64>()
        };
        mounts.sort_by(|(_, one), (_, other)| weight(other).total_cmp(&weight(one)));
        let mut texts = Vec::new();
        let mut reports = Vec::new();
        for (directory, result) in &mounts {
            let directory = directory.to_string_lossy();
            let result = result.as_ref().map_err(|error| format!("{error:#}"));
            texts.push(match &result {
                Ok(activity) => describe(&directory, activity),
                Err(problem) => printable(&format!("{directory}: {problem}")) + "\n",
            });
            reports.push(json!({"directory": directory, "activity": result.as_ref().ok(), "problem": result.as_ref().err()}));
        }
        Sample {
            text: texts.join("\n"),
            json: json!({"mounts": reports}),
            has_failed: mounts.iter().all(|(_, result)| result.is_err()),
        }
    }

    fn read_all(&mut self) -> Vec<anyhow::Result<Activity>> {
        for mount in self.0.iter_mut().filter(|mount| mount.reading.is_none()) {
            let directory = mount.directory.clone();
            mount.reading = Some(in_background(move || read(&directory)));
        }
        let deadline = Instant::now() + REPLY_TIMEOUT;
        let result = |mount: &mut WatchedMount| {
            let left = deadline.saturating_duration_since(Instant::now());
            let reply = mount
                .reading
                .as_ref()
                .and_then(|reply| reply.recv_timeout(left).ok());
            let reply = reply.context("the mount does not respond; `quorumfs status` may show why")?;
            mount.reading = None;
            reply
        };
        self.0.iter_mut().map(result).collect()
    }
}

fn read(directory: &Path) -> anyhow::Result<Activity> {
    let mut value = vec![0; XATTR_VALUE_BYTES_MAX];
    let length =
        rustix::fs::getxattr(directory, ACTIVITY_ATTRIBUTE, &mut value[..]).map_err(|errno| match errno {
            Errno::PERM => anyhow!(
                "only root and the user who mounted it may see its programs; repeat the command as root"
            ),
            Errno::ACCESS => anyhow!("access is denied; repeat the command as the user who mounted it"),
            Errno::NODATA | Errno::OPNOTSUPP => anyhow!("it is no longer mounted"),
            errno => anyhow!("cannot read its activity: {errno}"),
        })?;
    serde_json::from_slice(&value[..length]).context("cannot parse its activity; upgrade this command")
}

/// Formats the activity of the mount at `directory`: a row for each program, followed by its busiest paths.
fn describe(directory: &str, activity: &Activity) -> String {
    if activity.period_ms == 0 {
        return printable(directory) + ": the recording has only just begun\n";
    }
    let per_s = |amount: u64| amount as f64 * 1000.0 / activity.period_ms as f64;
    let row = |[name, pid, user]: [String; 3], work: &Work, path: String| {
        [
            name,
            pid,
            user,
            format!("{:.0}", per_s(work.requests)),
            format!("{:.0}", per_s(work.calls)),
            format!("{:.0}%", per_s(work.waiting_us) / 1e4),
            size(per_s(work.read_bytes + work.written_bytes) as u64),
            path,
        ]
    };
    let local = |path: &str| match path {
        "/" => directory.to_string(),
        _ if path.starts_with('/') => format!("{directory}{path}"),
        _ => format!("{directory}/{path}"),
    };
    let mut rows = Vec::new();
    for program in &activity.programs {
        let pid = program.pid.map(|pid| match program.processes {
            0 | 1 => pid.to_string(),
            all => format!("{pid}+{}", all - 1),
        });
        let name = program.name.as_deref().unwrap_or("(kernel, other)").to_string();
        let names = [
            name,
            pid.unwrap_or_default(),
            program.uid.map(user_name).unwrap_or_default(),
        ];
        if let [only] = &program.paths[..] {
            rows.push(row(names, &program.work, local(&only.path)));
            continue;
        }
        let tree = program.directory.as_deref().map(local);
        rows.push(row(names, &program.work, tree.unwrap_or_default()));
        let paths = program.paths.iter();
        rows.extend(
            paths.map(|path| row(Default::default(), &path.work, format!("  {}", local(&path.path)))),
        );
    }
    let columns = [
        Left("PROGRAM", 0),
        Left("PID", 0),
        Left("USER", 0),
        Right("REQUESTS/S", 10),
        Right("CALLS/S", 8),
        Right("WAITING", 8),
        Right("BYTES/S", 10),
        Left("PATH", 0),
    ];
    format!(
        "{}: {:.0} requests/s in the background\n{}",
        printable(directory),
        per_s(activity.background_requests),
        table(1, columns, rows)
    )
}

fn user_name(uid: u32) -> String {
    let user = User::from_uid(uid.into()).ok().flatten();
    user.map_or_else(|| uid.to_string(), |user| user.name)
}
