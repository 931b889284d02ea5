//! The judge of permissions: REST, WebDAV and S3 must allow a user what Linux allows, and no more.
//!
//! Each seed builds one random tree three times: on the local disk, for a mount, and for HTTP. Three users
//! run the same operations on all of them. `QUORUMFS_TEST_SEEDS` sets the number of seeds.

mod defaults;
mod folders;
mod leaks;
mod links;
mod over_http;
mod posix;
mod users;
mod withdrawn;

use std::collections::BTreeSet;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};

use quorumfs_tests::{Cluster, Mount, Random, Sandbox, shell};

use self::over_http::Client;
use self::posix::{Permissions, entries_below};

/// The first two share a group.
const USERS: [(u32, u32); 3] = [(2001, 2100), (2002, 2100), (2003, 2200)];
const OPERATIONS: usize = 60;

#[derive(Clone, Debug)]
enum Operation {
    Read(String),
    List(String),
    /// Lists the files of a tree.
    Find(String),
    /// Reads the files of a tree.
    Archive(String),
    Write(String, String),
    MakeDirectory(String),
    Unlink(String),
    RemoveTree(String),
    Move(String, String),
    Copy(String, String),
    SetTime(String),
    SetAttribute(String),
}

/// What an operation has returned, or `None` if permission was denied.
type Outcome = Option<BTreeSet<String>>;

fn pick<T: Clone>(random: &mut Random, all: &[T]) -> T {
    all[random.below(all.len() as u64) as usize].clone()
}

/// Runs `script` on `mount` as root, with the administrator's token.
pub(super) fn administer(cluster: &Cluster<'_>, mount: &Mount, script: &str) -> String {
    let token = cluster.data_directory(1).join("admin-token");
    let script = format!(
        "test ! -e {0} || export QUORUMFS_TOKEN_FILE={0}\n{script}",
        token.display()
    );
    shell(&cluster.script_in(mount.directory(), &script))
}

fn seeds(default: u64) -> u64 {
    std::env::var("QUORUMFS_TEST_SEEDS").map_or(default, |count| count.parse().unwrap())
}

struct Trees {
    /// The local reference, the tree for the mount, and the tree for HTTP.
    tops: [PathBuf; 3],
    random: Random,
    names: u32,
}

impl Trees {
    fn new_path(&mut self) -> String {
        self.names += 1;
        format!("{}/n{}", self.pick(true).expect("the top"), self.names)
    }

    /// Picks a directory or a file.
    fn pick(&mut self, is_directory: bool) -> Option<String> {
        let mut all = Vec::from_iter(entries_below(&self.tops[0]).into_keys());
        all.retain(|path| self.tops[0].join(path).is_dir() == is_directory);
        (!all.is_empty()).then(|| pick(&mut self.random, &all))
    }

    fn pick_any(&mut self) -> Option<String> {
        let is_directory = self.random.below(2) == 0;
        self.pick(is_directory).filter(|path| path != "top")
    }

    fn shuffle_permissions(&mut self, path: &str) {
        let permissions = Permissions::random(&mut self.random, self.tops[0].join(path).is_dir());
        for top in &self.tops {
            permissions.apply(&top.join(path));
        }
    }

    fn add(&mut self, path: &str, is_directory: bool) {
        for top in &self.tops {
            match is_directory {
                true => fs::create_dir(top.join(path)).unwrap(),
                false => fs::write(top.join(path), format!("<data {path}>")).unwrap(),
            }
        }
        self.shuffle_permissions(path);
    }

    /// Closes, opens, replaces and deletes some entries, as root. The directory `last` gets each entry of the
    /// reference as it was first deleted, under its [`flattened`] path.
    fn make_history(&mut self, last: &Path) {
        fs::create_dir(last).unwrap();
        for _ in 0..6 {
            let Some(path) = self.pick_any() else { continue };
            let is_directory = self.tops[0].join(&path).is_dir();
            let change = self.random.below(4);
            if change < 2 {
                self.shuffle_permissions(&path);
                continue;
            }
            let all = entries_below(&self.tops[0]).into_keys().rev();
            for entry in all.filter(|entry| Path::new(entry).starts_with(&path)) {
                let kept = last.join(flattened(&entry));
                let spare = last.join(format!("namesake-{}", self.random.number()));
                fs::rename(self.tops[0].join(entry), if kept.exists() { spare } else { kept }).unwrap();
            }
            for top in &self.tops[1..] {
                match is_directory {
                    true => fs::remove_dir_all(top.join(&path)).unwrap(),
                    false => fs::remove_file(top.join(&path)).unwrap(),
                }
            }
            if change == 2 {
                self.add(&path, is_directory);
            }
        }
    }

    fn operation(&mut self) -> Option<Operation> {
        Some(match self.random.below(14) {
            0 | 1 => Operation::Read(self.pick(false)?),
            2 => Operation::List(self.pick(true)?),
            3 => Operation::Find(self.pick(true)?),
            4 => Operation::Archive(self.pick(true)?),
            5 => Operation::Write(self.pick(false)?, format!("<data {}>", self.random.number())),
            6 => Operation::Write(self.new_path(), format!("<data {}>", self.random.number())),
            7 => Operation::MakeDirectory(self.new_path()),
            8 => Operation::Unlink(self.pick(false)?),
            9 => Operation::RemoveTree(self.pick(true).filter(|path| path != "top")?),
            10 => Operation::SetTime(self.pick_any()?),
            11 => Operation::SetAttribute(self.pick_any()?),
            kind => {
                let (from, to) = (self.pick_any()?, self.new_path());
                if Path::new(&to).starts_with(&from) {
                    return None;
                }
                if kind == 12 {
                    Operation::Move(from, to)
                } else {
                    Operation::Copy(from, to)
                }
            }
        })
    }
}

fn flattened(path: &str) -> String {
    path.replace('/', "_")
}

/// Whether the file at `path` or a directory above it was deleted while it was closed to `client`, who was
/// not its owner. `last` has the deleted entries.
fn was_closed_last(client: &Client, last: &Path, path: &str) -> bool {
    let ends = path.match_indices('/').map(|(at, _)| at).chain([path.len()]);
    ends.map(|end| flattened(&path[..end])).any(|kept| {
        let found = last.join(&kept).metadata().ok();
        found.is_some_and(|found| {
            let used = if found.is_dir() { kept + "/entry" } else { kept };
            found.uid() != client.user.0 && client.locally(last, || posix::is_denied(fs::read(&used)))
        })
    })
}

/// Returns the numbers of operations that were denied and allowed.
fn judge(
    sandbox: &Sandbox,
    cluster: &Cluster<'_>,
    mount: &Mount,
    clients: &[Client],
    seed: u64,
) -> [usize; 2] {
    let bucket = format!("http-{seed}");
    let local = sandbox.path(format!("local-{seed}"));
    let mut trees = Trees {
        tops: [
            local.clone(),
            mount.path(format!("judge/mount-{seed}")),
            mount.path(format!("judge/{bucket}")),
        ],
        random: Random::seeded(seed),
        names: 0,
    };
    for top in &trees.tops {
        fs::create_dir(top).unwrap();
    }
    trees.add("top", true);
    for index in 0..16 {
        let path = trees.new_path();
        trees.add(&path, index < 6);
    }

    let (then, snapshot) = (local.with_extension("then"), format!("seed-{seed}"));
    shell(&format!("cp -a {} {}", local.display(), then.display()));
    cluster
        .http(1)
        .post("/snapshots", format!(r#"{{"name": "{snapshot}"}}"#))
        .expect(&[201]);
    let last = local.with_extension("last");
    trees.make_history(&last);
    for path in entries_below(&then)
        .into_keys()
        .filter(|path| then.join(path).is_file())
    {
        let client = pick(&mut trees.random, clients);
        let is_closed_today = client.locally(&local, || posix::is_denied(fs::read(&path)))
            || was_closed_last(&client, &last, &path);
        let read = |top: &Path, path: String| client.locally(top, || posix::run(&Operation::Read(path)));
        let expected = read(&then, path.clone()).filter(|_| !is_closed_today);
        let past = format!(".snapshots/{snapshot}/{path}");
        let context = format!("seed {seed}: {:?} reads {past}", client.user);
        assert_eq!(
            read(&trees.tops[1], past.clone()),
            expected,
            "{context} on a mount"
        );
        let found = client.run(&bucket, &Operation::Read(past), trees.random.number());
        assert_eq!(found, expected, "{context} over HTTP");
    }
    cluster
        .http(1)
        .delete(&format!("/snapshots/{snapshot}"))
        .expect(&[204]);

    let mut counts = [0; 2];
    for step in 0..OPERATIONS {
        let Some(operation) = trees.operation() else {
            continue;
        };
        let client = pick(&mut trees.random, clients);
        let way = trees.random.number();
        let context = format!(
            "seed {seed}, step {step}: {:?} runs {operation:?} in way {}",
            client.user,
            way % 12
        );
        let before = entries_below(&local);
        let [expected, on_mount] =
            [0, 1].map(|tree| client.locally(&trees.tops[tree], || posix::run(&operation)));
        assert_eq!(on_mount, expected, "{context} on a mount");
        assert_eq!(
            client.run(&bucket, &operation, way),
            expected,
            "{context} over HTTP"
        );
        counts[usize::from(expected.is_some())] += 1;
        let after = entries_below(&local);
        if after != before || step + 1 == OPERATIONS {
            for top in &trees.tops[1..] {
                assert_eq!(entries_below(top), after, "{context}: the trees differ");
            }
        }
        // HTTP has no umask, so the modes of new entries differ.
        for path in after.keys().filter(|path| !before.contains_key(*path)) {
            trees.shuffle_permissions(path);
        }
    }
    for top in trees.tops.iter().chain([&then]) {
        fs::remove_dir_all(top).unwrap();
    }
    counts
}

#[test]
fn http_allows_what_linux_allows() {
    let sandbox = Sandbox::light("permissions");
    let cluster = Cluster::builder(&sandbox).nodes(1).s3().guarded().start();
    let mount = cluster.mount();
    fs::create_dir(mount.path("judge")).unwrap();
    let clients = USERS.map(|user| Client::new(&cluster, user));
    let seeds = seeds(12);
    let first = Random::announced().below(1 << 32);
    let mut totals = [0; 2];
    for seed in first..first + seeds {
        let [denied, allowed] = judge(&sandbox, &cluster, &mount, &clients, seed);
        totals = [totals[0] + denied, totals[1] + allowed];
    }
    println!("{seeds} seeds from {first}: {totals:?} operations were denied and allowed");
    assert!(totals.iter().all(|count| *count as u64 > 2 * seeds), "{totals:?}");
}
