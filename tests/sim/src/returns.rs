//! A *return*: a run in which a laptop leaves and comes back, while a desk works on its files before and
//! during the absence.
//!
//! Nothing else fails, so the [`crate::judge`] knows exactly when the absence began. The applications ignore
//! their errors and leave them to it. The run itself checks that a late save undoes no change of permissions,
//! and that a full quota does not stop removals. Days pass as in [`crate::year`].
//!
//! In half of the runs, the laptop is shut down during its absence, and starts again ([`restarts`]).

mod restarts;

use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join_all;
use quorumfs_fs::Durability;
use quorumfs_machines::{Machine, elapsed};
use quorumfs_proto::quota::QuotaLimits;
use quorumfs_proto::{AclKind, FsError};
use rand::{random_bool, random_range};
use tokio::sync::watch;

use crate::content::unique;
use crate::faults::{both_ways, cut, paused};
use crate::files::{File, Mount, Outcome};
use crate::nodes::{Nodes, SLOTS};
use crate::plan::{Plan, one_of};
use crate::processes::Process;
use crate::programs::survivors::judge_recovered;
use crate::programs::teams::acl_for;
use crate::risk::{NOTICE_TIME, RECOVERY_TIME, Risk};
use crate::time::{block_on, sleep_ms};
use crate::trace::tell_fault;
use crate::truth::site::{Equipment, Site};
use crate::{checkers, history, processes};

const LENGTH_BYTES: usize = 100;
const BALLAST: &str = "/ballast";
/// A run that takes this long is hung.
const RUN_MS_MAX: u64 = 600_000;
/// The leader looks for old sessions once a minute.
const AGEING_MS: u64 = 65_000;

/// What the desk does to a file.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Deed {
    /// Calls `stat`, lists the directory and reads.
    Look,
    TestLock,
    Touch,
    Chmod,
    Chown,
    SetAcl,
    Rename,
    Write,
    Remove,
    Lock,
}

const PERMISSIONS: [Deed; 3] = [Deed::Chmod, Deed::Chown, Deed::SetAcl];
/// No conflict for an open file.
const HARMLESS: [Deed; 8] = [
    Deed::Look,
    Deed::TestLock,
    Deed::TestLock,
    Deed::Touch,
    Deed::Chmod,
    Deed::Chown,
    Deed::SetAcl,
    Deed::Rename,
];

#[derive(Clone, Copy, Debug)]
enum Locking {
    Unlocked,
    Flock,
    Fcntl,
}

/// A process that keeps a database and an idle log open.
#[derive(Debug)]
struct Application {
    directory: String,
    database: String,
    log: String,
    log_flags: i32,
    locking: Locking,
    /// Whether it writes just before the absence, without a sync.
    leaves_dirty: bool,
    before: Option<(Deed, String)>,
    during: Option<(Deed, String)>,
}

/// An editor that saves a document by rename just before the absence.
#[derive(Debug)]
struct Editor {
    directory: String,
    during: Deed,
}

#[derive(Clone, Copy, Debug)]
enum FullQuota {
    Bytes,
    Inodes,
}

#[derive(Debug)]
struct Returns {
    durability: Durability,
    applications: Vec<Application>,
    editors: Vec<Editor>,
    quota: Option<FullQuota>,
    is_paused: bool,
    away_s: u64,
    /// The days that pass after those seconds.
    days: u32,
    /// Whether the laptop commits its queue before the applications go on.
    catches_up: bool,
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Stage {
    Started,
    Opened,
    Noticed,
    Saved,
    Back,
    Unmounted,
}

type Stages = watch::Sender<Stage>;

async fn reach(stages: &Stages, stage: Stage) {
    let mut stages = stages.subscribe();
    let reached = stages.wait_for(|now| *now >= stage).await;
    drop(reached.expect("the sender lives"));
}

/// Executes the run if its script contains all `words`. Otherwise the trace stays empty.
pub async fn run(words: Vec<String>, no_deferring: bool) {
    if random_bool(0.5) {
        return restarts::run(words, no_deferring).await;
    }
    let script = &*Box::leak(Box::new(Returns::draw(no_deferring)));
    let told = format!("{script:?}");
    if !words.iter().all(|word| told.contains(word)) {
        return;
    }
    tell_fault(told);
    processes::enable();
    history::enable();
    let plan = Plan::plain(script.durability, None);
    let nodes = Nodes::prepare(SLOTS, plan.founders, 1, || plan.some_hardware());
    let site = Site::start(nodes, &<[Equipment; SLOTS]>::default(), plan.flags());
    let laptop = Machine::new("laptop", plan.some_hardware());
    tokio::select! {
        outcome = script.run_desk(&site.nodes, laptop).boxed_local() => {
            outcome.expect("a call of a mount that was never absent succeeds");
        }
        () = site.nodes.supervise(|_| false) => {}
        () = sleep_ms(RUN_MS_MAX) => panic!("P6: a call waits forever"),
    }
    site.nodes.tell_checksums();
}

impl Deed {
    async fn commit(self, desk: &Mount, path: &str) -> Outcome {
        let (directory, _) = path.rsplit_once('/').expect("paths begin with a slash");
        let with_file = async |flags| {
            let work = async |file: &File<'_>| match self {
                Deed::TestLock => file.test_lock().await,
                Deed::Lock => {
                    file.lock().await?;
                    file.lock_records().await?;
                    file.unlock_records().await
                }
                _ => {
                    file.write(unique(), LENGTH_BYTES).await?;
                    file.fsync().await
                }
            };
            desk.with_file(path, flags, work).await
        };
        match self {
            Deed::Look => {
                desk.stat(path, drop).await?;
                desk.list(directory).await?;
                desk.read(path).await?;
            }
            Deed::TestLock => with_file(libc::O_RDONLY).await?,
            Deed::Write | Deed::Lock => with_file(libc::O_RDWR).await?,
            Deed::Touch => desk.touch(path).await?,
            Deed::Chmod => desk.chmod(path, 0o600).await?,
            Deed::Chown => desk.chown(path, unique()).await?,
            Deed::SetAcl => {
                let name = AclKind::Access.name();
                desk.set_xattr(path, name.as_bytes(), acl_for(unique())).await?;
            }
            Deed::Rename => desk.rename(path, &format!("{path}-old")).await?,
            Deed::Remove => desk.remove(path).await?,
        }
        desk.sync_directory(directory).await
    }
}

/// Commits the `deeds` side by side. One whose file an earlier deed has removed does nothing.
async fn commit_all(desk: &Mount, deeds: impl Iterator<Item = (Deed, String)>) -> Outcome {
    let commit = async |(deed, path): (Deed, String)| match deed.commit(desk, &path).boxed_local().await {
        Err(FsError::NotFound) => Ok(()),
        outcome => outcome,
    };
    join_all(deeds.map(commit)).await.into_iter().collect()
}

async fn create_and_sync(mount: &Mount, path: &str, length: usize) -> Outcome {
    let fill = async |file: &File<'_>| {
        file.write(unique(), length).await?;
        file.fsync().await
    };
    mount.with_file(path, libc::O_WRONLY | libc::O_EXCL, fill).await
}

async fn set_quota(mount: &Mount, bytes: Option<u64>, inodes: Option<u64>) -> Outcome {
    let set = async |inode| {
        mount
            .fs
            .set_quota(inode, Some(QuotaLimits { bytes, inodes }))
            .await
    };
    mount.on("quota of", "", set).await
}

/// Sets limits that the run never reaches.
async fn set_ample_quota(mount: &Mount) -> Outcome {
    set_quota(mount, Some(1 << 30), Some(1 << 20)).await
}

impl Application {
    fn draw(number: u32) -> Application {
        let directory = one_of(&[String::new(), format!("/application-{number}")]);
        let database = format!("{directory}/database{number}");
        let log = format!("{directory}/log{number}");
        let some_file = || one_of(&[database.clone(), log.clone()]);
        let before = match random_range(0..4) {
            0 => Some((Deed::Remove, log.clone())),
            1 => Some((Deed::Write, some_file())),
            _ => None,
        };
        let during = match random_range(0..10) {
            0..2 => None,
            2..4 => Some((one_of(&[Deed::Write, Deed::Remove, Deed::Lock]), some_file())),
            4..7 => Some((one_of(&HARMLESS), database.clone())),
            _ => Some((one_of(&HARMLESS), some_file())),
        };
        Application {
            directory,
            database,
            log,
            log_flags: libc::O_WRONLY | one_of(&[0, libc::O_APPEND]),
            locking: one_of(&[Locking::Unlocked, Locking::Flock, Locking::Fcntl, Locking::Fcntl]),
            leaves_dirty: random_bool(0.3),
            before,
            during,
        }
    }

    /// Returns the open database and log.
    async fn start<'a>(&self, laptop: &'a Mount) -> Outcome<[File<'a>; 2]> {
        if !self.directory.is_empty() {
            laptop.mkdir(&self.directory).await?;
        }
        let database = laptop.open(&self.database, libc::O_RDWR | libc::O_EXCL).await?;
        let log = laptop.open(&self.log, self.log_flags | libc::O_EXCL).await?;
        match self.locking {
            Locking::Unlocked => {}
            Locking::Flock => database.lock().await?,
            Locking::Fcntl => database.lock_records().await?,
        }
        self.write_log(&log).await?;
        self.transact(laptop, &database).await?;
        Ok([database, log])
    }

    async fn write_log(&self, log: &File<'_>) -> Outcome {
        if self.log_flags & libc::O_APPEND == 0 {
            log.write(unique(), LENGTH_BYTES).await?;
        } else {
            log.append(unique(), LENGTH_BYTES).await?;
        }
        log.fsync().await
    }

    async fn transact(&self, laptop: &Mount, database: &File<'_>) -> Outcome {
        database.write(unique(), LENGTH_BYTES).await?;
        database.fsync().await?;
        laptop.sync_directory(&self.directory).await
    }

    async fn resume(&self, laptop: &Mount, [database, log]: [File<'_>; 2]) {
        for _ in 0..2 {
            let _judged = self.transact(laptop, &database).await;
            let _judged = self.write_log(&log).await;
        }
        let _judged = database.unlock_records().await;
        let _judged = database.close().await;
        let _judged = log.close().await;
    }
}

impl Editor {
    fn draw(number: u32) -> Editor {
        let others = [Deed::Look, Deed::TestLock, Deed::Write, Deed::Write];
        Editor {
            directory: format!("/editor-{number}"),
            during: one_of(&[&PERMISSIONS[..], &others].concat()),
        }
    }

    fn document(&self) -> String {
        format!("{}/document", self.directory)
    }

    async fn start(&self, laptop: &Mount) -> Outcome {
        laptop.mkdir(&self.directory).await?;
        create_and_sync(laptop, &self.document(), LENGTH_BYTES).await
    }

    async fn save(&self, laptop: &Mount) -> Outcome {
        let new = format!("{}/new", self.directory);
        laptop.create(&new, unique(), LENGTH_BYTES).await?;
        laptop.rename(&new, &self.document()).await
    }

    /// Describes the permissions of the document.
    async fn permissions(&self, desk: &Mount) -> Outcome<String> {
        let path = self.document();
        let (mode, uid) = desk.stat(&path, |found| (found.mode, found.uid)).await?;
        let acl = desk.xattr(&path, AclKind::Access.name().as_bytes()).await;
        Ok(format!("mode {mode:o}, owner {uid}, ACL {:?}", acl.ok()))
    }
}

impl Returns {
    fn draw(no_deferring: bool) -> Returns {
        let (away_s, days) = one_of(&[(22, 0), (22, 0), (22, 0), (70, 0), (70, random_range(2..30))]);
        let defers = !no_deferring && random_bool(0.8);
        Returns {
            durability: if defers {
                Durability::Fsync
            } else {
                Durability::Close
            },
            applications: Vec::from_iter((0..random_range(1..=3)).map(Application::draw)),
            editors: Vec::from_iter((0..random_range(0..=2)).map(Editor::draw)),
            quota: random_bool(0.2).then(|| one_of(&[FullQuota::Bytes, FullQuota::Inodes])),
            is_paused: random_bool(0.5),
            away_s,
            days,
            catches_up: random_bool(0.7),
        }
    }

    async fn run_desk(&'static self, nodes: &Nodes, laptop: Machine) -> Outcome {
        checkers::all_take_part(nodes).await;
        let desk = &Mount::new(nodes.addresses(), Durability::Close).await;
        if self.quota.is_some() {
            set_ample_quota(desk).await?;
            create_and_sync(desk, BALLAST, 20_000).await?;
        }
        let stages = &*Box::leak(Box::new(Stages::new(Stage::Started)));
        let risk = Risk::new(self.durability == Durability::Fsync);
        let addresses = nodes.addresses();
        laptop.start(move || {
            block_on(async {
                let mount = Mount::at_risk(addresses, None, self.durability, risk).await;
                let worked = self.run_laptop(&mount, stages).boxed_local().await;
                worked.expect("a call succeeds before an absence");
            });
        });

        reach(stages, Stage::Opened).await;
        commit_all(
            desk,
            self.applications.iter().filter_map(|one| one.before.clone()),
        )
        .await?;
        tokio::time::sleep(NOTICE_TIME + Duration::from_millis(random_range(1..2_000))).await;
        risk.note_contact(elapsed());
        stages.send_replace(Stage::Noticed);

        reach(stages, Stage::Saved).await;
        let members = Vec::from_iter(nodes.members().iter().map(|node| node.machine));
        let mut permissions = Ok(Vec::new());
        let absence = async {
            let observe = async {
                loop {
                    risk.observe(true, elapsed());
                    sleep_ms(100).await;
                }
            };
            tokio::select! {
                found = self.work_alone(desk, &members, laptop).boxed_local() => permissions = found,
                () = observe => {}
            }
        };
        if self.is_paused {
            paused(laptop, absence).await;
        } else {
            both_ways(&[laptop], &members, cut(), absence).await;
        }
        let permissions = permissions?;
        tell_fault("the laptop is back");
        stages.send_replace(Stage::Back);

        reach(stages, Stage::Unmounted).await;
        for (editor, set) in self.editors.iter().zip(permissions) {
            let found = editor.permissions(desk).await?;
            assert!(
                found == set,
                "P5: a late save has undone {:?}: {} has {found}, not {set}",
                editor.during,
                editor.document()
            );
        }
        judge_recovered(desk).await?;
        desk.unmount().await
    }

    /// Fills the absence. Returns the permissions that it leaves on each editor's document.
    async fn work_alone(&self, desk: &Mount, members: &[Machine], laptop: Machine) -> Outcome<Vec<String>> {
        let on_open_files = self.applications.iter().filter_map(|one| one.during.clone());
        let on_documents = self.editors.iter().map(|one| (one.during, one.document()));
        let (committed, ()) = tokio::join!(
            commit_all(desk, on_open_files.chain(on_documents)),
            sleep_ms(self.away_s * 1_000)
        );
        committed?;
        if self.days > 0 {
            tell_fault(format_args!("{} days pass", self.days));
            for machine in members.iter().copied().chain([laptop]).chain(Machine::current()) {
                machine.suspend_for(self.days * Duration::from_hours(24));
            }
            sleep_ms(AGEING_MS).await;
        }
        if let Some(quota) = self.quota {
            let ask = async |inode| desk.fs.quota(inode).await;
            let used = desk.on("use of", "", ask).await?.used;
            match quota {
                FullQuota::Bytes => set_quota(desk, Some(used.bytes), None).await?,
                FullQuota::Inodes => set_quota(desk, None, Some(used.inodes)).await?,
            }
        }
        let permissions = self.editors.iter().map(|editor| editor.permissions(desk));
        join_all(permissions).await.into_iter().collect()
    }

    async fn run_laptop(&self, laptop: &Mount, stages: &Stages) -> Outcome {
        let mut running = Vec::new();
        for application in &self.applications {
            let process = Process::start();
            let files = process.run(application.start(laptop)).await?;
            running.push((application, process, files));
        }
        stages.send_replace(Stage::Opened);

        reach(stages, Stage::Noticed).await;
        let editors = Vec::from_iter(self.editors.iter().map(|editor| (editor, Process::start())));
        for (editor, process) in &editors {
            process.run(editor.start(laptop)).await?;
        }
        for (application, process, [database, _]) in &running {
            if application.leaves_dirty {
                process.run(database.write(unique(), LENGTH_BYTES)).await?;
            }
        }
        for (editor, process) in &editors {
            process.run(editor.save(laptop)).await?;
        }
        stages.send_replace(Stage::Saved);

        reach(stages, Stage::Back).await;
        if self.catches_up {
            tokio::time::sleep(RECOVERY_TIME + Duration::from_millis(100)).await;
        }
        if self.quota.is_some() {
            make_room(laptop).await?;
        }
        if self.catches_up {
            let written = create_and_sync(laptop, "/unrelated", LENGTH_BYTES).await;
            assert_eq!(written, Ok(()), "P6: an unrelated new file");
        }
        let resumed = running
            .into_iter()
            .map(|(application, process, files)| process.run(application.resume(laptop, files)));
        join_all(resumed).await;
        for (editor, process) in &editors {
            let _judged = process.run(laptop.sync_directory(&editor.directory)).await;
        }
        let unmounted = laptop.unmount().await;
        assert!(
            matches!(unmounted, Ok(()) | Err(FsError::Io)),
            "P6: umount got {unmounted:?}"
        );
        stages.send_replace(Stage::Unmounted);
        Ok(())
    }
}

/// Removes a file at a full quota, and then raises that.
async fn make_room(laptop: &Mount) -> Outcome {
    let remove = async || {
        laptop.remove(BALLAST).await?;
        laptop.sync_directory("").await
    };
    // The first attempt may be held back behind a rejected change.
    let _judged = remove().await;
    let removed = remove().await;
    let found = laptop.stat(BALLAST, drop).await;
    assert!(
        matches!(removed, Ok(()) | Err(FsError::NotFound | FsError::Io)) && found == Err(FsError::NotFound),
        "P6: a removal at a full quota got {removed:?}, and left {found:?}"
    );
    set_ample_quota(laptop).await
}
