//! A run in which a laptop loses its link in the middle of its work, syncs or shuts down, and starts again.
//! It crashes at random moments of the save and of the replay.
//!
//! The oracle (P1): whatever was accepted before a `sync` or an orderly stop is in place, or among the
//! recovered files, and no append is made twice. Unless something stands in the way, each open file, and
//! the rest of each directory, is exactly as its program had it at the `sync` or later, and nothing is
//! recovered.

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{join, join_all};
use parking_lot::Mutex;
use quorumfs_fs::{Durability, Safety, recover_saved_queue};
use quorumfs_machines::{Hardware, Machine};
use quorumfs_proto::FsError;
use quorumfs_runtime::saved_queues::{QUEUE, SavedQueue};
use rand::{random_bool, random_range};

use crate::checkers;
use crate::content::{self, some_length, unique};
use crate::faults::{both_ways, cut, with_links};
use crate::files::{File, Mount, Outcome};
use crate::nodes::{Nodes, SLOTS};
use crate::plan::{Plan, one_of};
use crate::processes::Process;
use crate::programs::survivors::values_in_trees;
use crate::time::{block_on, sleep_ms, sleep_up_to};
use crate::trace::tell_fault;
use crate::truth::site::{Equipment, Site};

const QUEUES: &str = "/queues";
const RECOVERED: &str = "/quorumfs-recovered";
const LOG: &str = "log";
const DATABASE: &str = "database";
/// An append of this length is held, because the kernel may send a second part.
const HELD_BYTES: usize = 1_000_000;
/// A run that takes this long is hung.
const RUN_MS_MAX: u64 = 900_000;
/// As for a mount.
const COMMIT_TIME_MAX: Duration = Duration::from_secs(60);

/// The values in each file of a directory.
type Listing = BTreeMap<String, Vec<u32>>;

/// How the laptop's first process ends.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ending {
    ShutDown,
    CutAfterSync,
    /// The power fails during a second `sync`.
    CutDuringSave,
    /// The link returns after the `sync`, and the power fails during the commit.
    CutDuringCommit,
}

/// What else happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Trouble {
    Nothing,
    /// The desk writes one of the files.
    Conflict,
    Fence,
    /// Another machine starts with a copy of the laptop's disk.
    Clone,
    FullLaptop,
    FullCluster,
}

#[derive(Debug)]
struct Restarts {
    durability: Durability,
    programs: usize,
    /// Whether the last requests arrive, and only their responses are lost.
    loses_responses: bool,
    ending: Ending,
    trouble: Trouble,
    away_s: u64,
    crashes: u32,
}

/// The states that a program has given its directory.
#[derive(Default)]
struct Diary {
    /// The last may be the work of a call that has not returned.
    states: Vec<Listing>,
    returned: usize,
    /// The value of `returned` when the last `sync` began that has ended.
    promised: usize,
}

/// What the machines of a run share.
struct Run {
    script: Restarts,
    addresses: Vec<String>,
    diaries: Vec<Mutex<Diary>>,
    is_working: AtomicBool,
    must_sync: AtomicBool,
    has_synced: AtomicBool,
    must_stop: AtomicBool,
    /// The files of the laptop's saved queues at one of its starts.
    image: Mutex<Vec<(PathBuf, Vec<u8>)>>,
    /// How many saved queues the last start has found.
    left: Mutex<usize>,
}

/// Executes the run if its script contains all `words`. Otherwise the trace stays empty.
pub async fn run(words: Vec<String>, no_deferring: bool) {
    let script = Restarts::draw(no_deferring);
    let told = format!("{script:?}");
    if !words.iter().all(|word| told.contains(word)) {
        return;
    }
    tell_fault(told);
    let plan = Plan::plain(script.durability, None);
    let nodes = Nodes::prepare(SLOTS, plan.founders, 1, || plan.some_hardware());
    let site = Site::start(nodes, &<[Equipment; SLOTS]>::default(), plan.flags());
    let run = &*Box::leak(Box::new(Run {
        addresses: site.nodes.addresses(),
        diaries: (0..script.programs).map(|_| Mutex::default()).collect(),
        script,
        is_working: false.into(),
        must_sync: false.into(),
        has_synced: false.into(),
        must_stop: false.into(),
        image: Mutex::default(),
        left: Mutex::default(),
    }));
    tokio::select! {
        outcome = run.direct(&site.nodes, plan.some_hardware()).boxed_local() => {
            outcome.expect("a call of a mount that was never absent succeeds");
        }
        () = site.nodes.supervise(|_| false) => {}
        () = sleep_ms(RUN_MS_MAX) => panic!("P6: a call waits forever"),
    }
    site.nodes.tell_checksums();
}

impl Restarts {
    fn draw(no_deferring: bool) -> Restarts {
        use Trouble::{Clone, Conflict, Fence, FullCluster, FullLaptop, Nothing};
        let defers = !no_deferring && random_bool(0.9);
        Restarts {
            durability: if defers {
                Durability::Fsync
            } else {
                Durability::Close
            },
            programs: random_range(1..=4),
            loses_responses: random_bool(0.6),
            ending: one_of(&[
                Ending::ShutDown,
                Ending::CutAfterSync,
                Ending::CutDuringSave,
                Ending::CutDuringCommit,
                Ending::CutDuringCommit,
            ]),
            trouble: one_of(&[
                Nothing,
                Nothing,
                Nothing,
                Conflict,
                Conflict,
                Conflict,
                Fence,
                Clone,
                Clone,
                FullLaptop,
                FullCluster,
            ]),
            away_s: one_of(&[0, 20, 70]),
            crashes: random_range(0..=4),
        }
    }
}

async fn until(is_true: impl Fn() -> bool) {
    while !is_true() {
        sleep_ms(1).await;
    }
}

fn directory_of(program: usize) -> String {
    format!("/program-{program}")
}

async fn listing_of(mount: &Mount, directory: &str) -> Outcome<Listing> {
    let mut listing = Listing::new();
    for name in mount.list(directory).await? {
        let values = mount.read(&format!("{directory}/{name}")).await?;
        listing.insert(name, values);
    }
    Ok(listing)
}

/// One process of the laptop, in a directory of its own.
struct Program<'a> {
    run: &'a Run,
    mount: &'a Mount,
    directory: String,
    diary: &'a Mutex<Diary>,
}

impl Program<'_> {
    /// Makes `call`, which has the effect `change`.
    async fn step<T>(
        &self,
        change: impl FnOnce(&mut Listing),
        call: impl Future<Output = Outcome<T>>,
    ) -> Outcome<T> {
        if self.run.must_stop.load(Relaxed) {
            std::future::pending::<()>().await;
        }
        {
            let states = &mut self.diary.lock().states;
            states.push(states.last().cloned().unwrap_or_default());
            states.last_mut().map(change);
        }
        let result = call.await?;
        let diary = &mut *self.diary.lock();
        diary.returned = diary.states.len() - 1;
        Ok(result)
    }

    fn path(&self, name: &str) -> String {
        format!("{}/{name}", self.directory)
    }

    async fn open_new(&self, name: &str, flags: i32) -> Outcome<File<'_>> {
        let create = |files: &mut Listing| drop(files.insert(name.into(), Vec::new()));
        self.step(create, self.mount.open(&self.path(name), flags | libc::O_EXCL))
            .await
    }

    async fn fill(&self, name: &str, file: File<'_>) -> Outcome {
        let value = unique();
        let set = |files: &mut Listing| drop(files.insert(name.into(), vec![value]));
        self.step(set, file.write(value, some_length())).await?;
        file.close().await
    }

    async fn create(&self) -> Outcome<String> {
        let name = format!("file{}", unique());
        self.fill(&name, self.open_new(&name, libc::O_WRONLY).await?)
            .await?;
        Ok(name)
    }

    fn some_file(&self) -> Option<String> {
        let diary = self.diary.lock();
        let names = diary
            .states
            .last()?
            .keys()
            .filter(|name| name.starts_with("file"));
        let names = Vec::from_iter(names.cloned());
        (!names.is_empty()).then(|| one_of(&names))
    }

    /// Works until a call fails.
    async fn work(&self) -> Outcome {
        let mount = self.mount;
        let log = self.open_new(LOG, libc::O_WRONLY | libc::O_APPEND).await?;
        let database = self.open_new(DATABASE, libc::O_RDWR).await?;
        if random_bool(0.3) {
            database.lock().await?;
        }
        mount.sync_directory(&self.directory).await?;
        self.run.is_working.store(true, Relaxed);
        // Each kind of step may wait for the cluster, and would hide the others if it always came first.
        let kinds = Vec::from_iter((0..random_range(1..6)).map(|_| random_range(0..7)));
        let mut database_bytes = 0;
        for _ in 0..150 {
            let value = unique();
            let add_to = |name: &'static str| {
                move |files: &mut Listing| files.entry(name.into()).or_default().push(value)
            };
            match (one_of(&kinds), self.some_file()) {
                (0 | 1, _) => {
                    let length = if random_bool(0.02) { HELD_BYTES } else { 100 };
                    self.step(add_to(LOG), log.append(value, length)).await?;
                }
                (2, _) => {
                    let bytes = content::of(value, some_length());
                    let offset = database_bytes;
                    database_bytes += bytes.len();
                    self.step(add_to(DATABASE), database.write_at(offset, bytes))
                        .await?;
                }
                (3, Some(name)) => {
                    let file = mount.open(&self.path(&name), libc::O_WRONLY).await?;
                    self.step(
                        |files| drop(files.insert(name.clone(), Vec::new())),
                        file.empty(None),
                    )
                    .await?;
                    self.fill(&name, file).await?;
                }
                (4, Some(name)) => {
                    let new = self.create().await?;
                    let replace = |files: &mut Listing| {
                        drop(
                            files
                                .remove(&new)
                                .map(|values| files.insert(name.clone(), values)),
                        )
                    };
                    self.step(replace, mount.rename(&self.path(&new), &self.path(&name)))
                        .await?;
                }
                (5, Some(name)) if random_bool(0.4) => {
                    self.step(|files| drop(files.remove(&name)), mount.remove(&self.path(&name)))
                        .await?;
                }
                _ => drop(self.create().await?),
            }
            sleep_up_to(60).await;
        }
        Ok(())
    }
}

impl Run {
    /// The first process of the laptop.
    async fn work(&self) {
        let mount = &Mount::saving(self.addresses.clone(), self.script.durability, QUEUES.as_ref()).await;
        let working = join_all(self.diaries.iter().enumerate().map(|(number, diary)| {
            Process::start().run(async move {
                let directory = directory_of(number);
                let program = Program {
                    run: self,
                    mount,
                    directory,
                    diary,
                };
                let worked = program.work().boxed_local().await;
                let may_fail = matches!(self.script.trouble, Trouble::Conflict | Trouble::Fence);
                assert!(worked.is_ok() || may_fail, "P6: a program got {worked:?}");
            })
        }));
        let syncing = async {
            until(|| self.must_sync.load(Relaxed)).await;
            if self.script.ending == Ending::ShutDown {
                self.must_stop.store(true, Relaxed);
            }
            self.sync(mount).await;
            self.has_synced.store(true, Relaxed);
            if self.script.ending == Ending::CutDuringSave {
                self.sync(mount).await;
            }
        };
        join(working, syncing).await;
        std::future::pending().await
    }

    async fn sync(&self, mount: &Mount) {
        let returned = Vec::from_iter(self.diaries.iter().map(|diary| diary.lock().returned));
        let safety = mount.fs.commit_or_save(COMMIT_TIME_MAX).await;
        tell_fault(format_args!("sync: {safety:?}"));
        assert_ne!(safety, Safety::InMemory, "P1: sync has given up");
        for (diary, returned) in self.diaries.iter().zip(returned) {
            diary.lock().promised = returned;
        }
    }

    /// Starts a mount on `machine`, which ends once no saved queue awaits it.
    fn boot(&'static self, machine: Machine, first: impl FnOnce() + Send + 'static) {
        tell_fault(format_args!("{} starts", machine.name()));
        machine.start(move || {
            first();
            block_on(async {
                let mount = Mount::saving(self.addresses.clone(), Durability::Fsync, QUEUES.as_ref()).await;
                // On a full disk, a refusal cannot be recorded.
                while self.script.trouble != Trouble::FullLaptop
                    && saved_queues().any(|saved| saved.refusal.is_none())
                {
                    sleep_ms(100).await;
                }
                *self.left.lock() = saved_queues().count();
                mount
                    .unmount()
                    .await
                    .expect("a new mount has no errors to report");
            });
        });
    }

    fn take_image(&self) {
        let files = saved_queues().flat_map(|saved| fs::read_dir(saved.path).expect("list"));
        let paths = files.map(|file| file.expect("list").path());
        let image = Vec::from_iter(paths.map(|path| (path.clone(), fs::read(path).expect("read"))));
        *self.image.lock() = image;
    }

    fn install_image(&self) {
        let image = self.image.lock().clone();
        for (path, bytes) in image {
            fs::create_dir_all(path.parent().expect("a directory")).expect("mkdir");
            fs::write(path, bytes).expect("write");
        }
    }

    async fn direct(&'static self, nodes: &Nodes, hardware: Hardware) -> Outcome {
        let script = &self.script;
        checkers::all_take_part(nodes).await;
        let desk = &Mount::new(nodes.addresses(), Durability::Close).await;
        for (number, diary) in self.diaries.iter().enumerate() {
            desk.mkdir(&directory_of(number)).await?;
            diary.lock().states.push(Listing::new());
        }
        let members = Vec::from_iter(nodes.members().iter().map(|node| node.machine));
        let laptop = Machine::new("laptop", hardware);
        laptop.start(|| block_on(self.work()));
        until(|| self.is_working.load(Relaxed)).await;
        sleep_ms(random_range(0..2_500)).await;
        if script.loses_responses {
            with_links(&members, &[laptop], cut(), async {
                sleep_ms(random_range(0..1_000)).await;
                // The other direction is cut before this one is restored.
                members.iter().for_each(|node| laptop.set_link(*node, cut()));
            })
            .await;
        }
        let mut found = Ok(None);
        both_ways(&[laptop], &members, cut(), async {
            found = self.be_away(nodes, desk, laptop).boxed_local().await;
        })
        .await;
        let desks_work = found?;
        if script.ending == Ending::CutDuringCommit {
            // The mount needs a moment to find the cluster again.
            let sent = laptop.sent_bytes();
            let _or_idle = tokio::time::timeout(
                Duration::from_secs(20),
                until(|| laptop.sent_bytes() > sent + 3_000),
            )
            .await;
            sleep_up_to(600).await;
            tell_fault("the laptop loses power");
            laptop.cut_power();
        }
        let mut fenced = Vec::new();
        if script.trouble == Trouble::Fence {
            for number in 0..script.programs {
                fenced.push(listing_of(desk, &directory_of(number)).await?);
            }
        }
        self.start_again(laptop, &members, hardware).await;
        let left = *self.left.lock();
        match script.trouble {
            Trouble::Fence | Trouble::FullLaptop => self.recover(laptop).await,
            Trouble::Clone => {}
            _ => assert_eq!(left, 0, "P1: a saved queue was not committed"),
        }
        for (number, before) in fenced.iter().enumerate() {
            let now = listing_of(desk, &directory_of(number)).await?;
            assert_eq!(&now, before, "P5: the changes of a fenced mount were applied");
        }
        if let Some((path, value)) = desks_work.filter(|_| script.ending != Ending::CutDuringCommit) {
            let found = desk.read(&path).await?;
            assert!(
                found.contains(&value),
                "P5: the desk's {value} in {path} has become {found:?}"
            );
        }
        self.check(desk).await?;
        desk.unmount().await
    }

    /// Fills the absence. Returns the file that the desk has written, and the value.
    async fn be_away(&self, nodes: &Nodes, desk: &Mount, laptop: Machine) -> Outcome<Option<(String, u32)>> {
        sleep_up_to(1_500).await;
        self.must_sync.store(true, Relaxed);
        until(|| self.has_synced.load(Relaxed)).await;
        match self.script.ending {
            Ending::ShutDown => laptop.kill(),
            Ending::CutAfterSync => {}
            Ending::CutDuringSave => sleep_ms(random_range(245..300)).await,
            // Programs that go on could rightly overwrite what the desk writes.
            Ending::CutDuringCommit => self.must_stop.store(random_bool(0.5), Relaxed),
        }
        if self.script.ending != Ending::CutDuringCommit {
            tell_fault("the laptop is off");
            laptop.cut_power();
        }
        sleep_ms(self.script.away_s * 1_000).await;
        match self.script.trouble {
            Trouble::Fence => checkers::fence_absent_mounts(nodes).await,
            Trouble::Conflict => return self.conflict(desk).await.map(Some),
            _ => {}
        }
        Ok(None)
    }

    /// Writes a file that the laptop has or will have.
    async fn conflict(&self, desk: &Mount) -> Outcome<(String, u32)> {
        let number = random_range(0..self.script.programs);
        let names = {
            let states = &self.diaries[number].lock().states;
            let recent = states
                .iter()
                .rev()
                .take(30)
                .flat_map(|state| state.keys().cloned());
            Vec::from_iter(BTreeSet::from_iter(recent.chain([LOG.to_owned()])))
        };
        let (path, value) = (format!("{}/{}", directory_of(number), one_of(&names)), unique());
        let append = async |file: &File<'_>| file.append(value, 100).await;
        match desk
            .with_file(&path, libc::O_WRONLY | libc::O_APPEND, append)
            .await
        {
            Err(FsError::NotFound) => desk.create(&path, value, 100).await?,
            appended => appended?,
        }
        Ok((path, value))
    }

    /// Starts the laptop until it has dealt with its saved queue.
    async fn start_again(&'static self, laptop: Machine, members: &[Machine], hardware: Hardware) {
        let trouble = self.script.trouble;
        match trouble {
            Trouble::FullLaptop => laptop.fill_disk(Some(0)),
            Trouble::FullCluster => members.iter().for_each(|node| node.fill_disk(Some(2 << 20))),
            _ => {}
        }
        let cloned_at = random_range(0..=self.script.crashes);
        for start in 0..=self.script.crashes {
            self.boot(laptop, move || {
                if trouble == Trouble::Clone && start == cloned_at {
                    self.take_image();
                }
            });
            if start < self.script.crashes {
                sleep_ms(random_range(1..60)).await;
                sleep_up_to(one_of(&[100, 500, 3_000])).await;
                tell_fault("the laptop crashes");
                if random_bool(0.7) {
                    laptop.cut_power()
                } else {
                    laptop.kill()
                }
            }
        }
        let clone = Machine::new("clone", hardware);
        sleep_up_to(one_of(&[100, 5_000])).await;
        if trouble == Trouble::Clone {
            self.boot(clone, || self.install_image());
        }
        if trouble == Trouble::FullCluster {
            members.iter().for_each(|node| node.fill_disk(None));
        }
        until(|| !laptop.has_process() && !clone.has_process()).await;
        laptop.fill_disk(None);
    }

    /// Does what `mount -o recover=` does.
    async fn recover(&'static self, laptop: Machine) {
        laptop.start(|| {
            block_on(async {
                let mount = Mount::new(self.addresses.clone(), Durability::Close).await;
                for saved in saved_queues() {
                    let recovered = recover_saved_queue(&saved.path, mount.client.clone()).await;
                    tell_fault(format_args!(
                        "recovered: {:?}",
                        recovered.expect("a saved queue is recovered")
                    ));
                }
                assert_eq!(saved_queues().count(), 0);
            });
        });
        until(|| !laptop.has_process()).await;
    }

    async fn check(&self, desk: &Mount) -> Outcome {
        let trouble = self.script.trouble;
        let is_exact = !matches!(trouble, Trouble::Conflict | Trouble::Fence | Trouble::FullLaptop);
        if is_exact {
            let recovered = desk.list(RECOVERED).await;
            assert_eq!(
                recovered,
                Err(FsError::NotFound),
                "P6: false alarm: files were recovered"
            );
        }
        let recovered = values_in_copies(desk).await?;
        for (number, diary) in self.diaries.iter().enumerate() {
            let directory = directory_of(number);
            let found = listing_of(desk, &directory).await?;
            let log = found.get(LOG).map_or(&[][..], Vec::as_slice);
            assert_eq!(
                BTreeSet::from_iter(log).len(),
                log.len(),
                "P4: {directory} has repeated appends: {log:?}"
            );
            let in_place = values_in_trees(desk, vec![directory.clone()]).await?;
            let diary = diary.lock();
            let allowed = &diary.states[diary.promised..];
            let promised = &allowed[0];
            // After the `sync`, buffered writes and deferred changes may overtake each other, as on a disk.
            let is_allowed = |open_file: Option<&str>| {
                let part = |state: &Listing| {
                    let mut part = state.clone();
                    part.retain(|name, _| [DATABASE, LOG].into_iter().find(|open| open == name) == open_file);
                    part
                };
                allowed.iter().any(|state| part(state) == part(&found))
            };
            assert!(
                !is_exact || [Some(DATABASE), Some(LOG), None].into_iter().all(is_allowed),
                "P1: {directory} is {found:?}, which it never was after {promised:?}"
            );
            let is_wanted = |value: &&u32| {
                allowed
                    .iter()
                    .all(|state| state.values().flatten().any(|own| own == *value))
            };
            for value in promised.values().flatten().filter(is_wanted) {
                assert!(
                    in_place.contains(value) || recovered.contains(value),
                    "P1: {value} of {directory} is lost: it was {promised:?}, and is {found:?}"
                );
            }
        }
        Ok(())
    }
}

fn saved_queues() -> impl Iterator<Item = SavedQueue> {
    let all = SavedQueue::all_in(Path::new(QUEUES));
    all.into_iter().filter(|saved| saved.path.join(QUEUE).exists())
}

/// Returns the values of the whole pieces in the recovered files. A copy may have others in part, because it
/// is completed from the current version of its file.
async fn values_in_copies(desk: &Mount) -> Outcome<BTreeSet<u32>> {
    let (mut values, mut pending) = (BTreeSet::new(), vec![RECOVERED.to_owned()]);
    while let Some(path) = pending.pop() {
        match desk.list(&path).await {
            Ok(names) => pending.extend(names.iter().map(|name| format!("{path}/{name}"))),
            Err(FsError::NotFound) => {}
            Err(_) => {
                let read = async |file: &File<'_>| file.bytes().await;
                values.extend(content::whole_values_in(
                    &desk.with_file(&path, libc::O_RDONLY, read).await?,
                ));
            }
        }
    }
    Ok(values)
}
