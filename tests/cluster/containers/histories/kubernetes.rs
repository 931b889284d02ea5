//! A model of the attacher and the kubelets. Each runs in a thread, and repeats its calls until they succeed.
//!
//! As in Kubernetes, a single-node volume is attached to one worker at a time, and a volume is detached only
//! after its kubelet has unstaged it, unless that worker is off or cut off. A kubelet that is cut off goes on
//! with the pod that it knows.

use std::fs::File;
use std::sync::Mutex;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use quorumfs_csi::controller_client::ControllerClient;
use quorumfs_csi::node_client::NodeClient;
use quorumfs_csi::*;
use quorumfs_tests::Random;
use quorumfs_tests::environment::HANG;
use tonic::transport::{Channel, Endpoint};
use tonic::{Response, Status};

use super::site::{Rule, Site, WORKERS};

const POLL: Duration = Duration::from_millis(50);
/// The pause after a failed call, and between two starts of a container.
const BACK_OFF: Duration = Duration::from_secs(1);
const REPUBLISH_INTERVAL: Duration = Duration::from_secs(3);

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Attachment {
    #[default]
    None,
    Requested,
    Done,
    Leaving,
}

/// What the API server knows about one volume on one worker.
#[derive(Clone, Copy, Default)]
struct Slot {
    /// The number of the pod that is scheduled there.
    pod: Option<usize>,
    attachment: Attachment,
    is_in_use: bool,
}

pub struct Claim {
    pub name: &'static str,
    pub is_single: bool,
    id: String,
    slots: Mutex<[Slot; WORKERS.len()]>,
}

/// Makes a call to the driver of a worker, on a new connection.
fn call<T, F: Future<Output = Result<Response<T>, Status>>>(
    site: &Site,
    at: usize,
    what: &str,
    send: impl FnOnce(Channel) -> F,
) -> Option<T> {
    let socket = site.workers[at]
        .machine()
        .file("/run/quorumfs-volumes/.csi/csi.sock");
    let endpoint = Endpoint::from_shared(format!("unix://{socket}")).expect("an address");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    let _pending = site.calls.read().expect("no thread has panicked");
    let result = runtime
        .expect("start a runtime")
        .block_on(async { tokio::time::timeout(HANG, send(endpoint.connect_lazy())).await });
    match result {
        Ok(Ok(response)) => {
            site.note_change(at, what, "succeeds");
            return Some(response.into_inner());
        }
        Ok(Err(status)) => site.note_change(at, what, status.message()),
        Err(_) => site.violate(Rule::Prompt, &format!("{what} hangs on {}", WORKERS[at])),
    }
    None
}

fn capability(is_single: bool) -> Option<VolumeCapability> {
    let mode = match is_single {
        true => Mode::SingleNodeWriter,
        false => Mode::MultiNodeMultiWriter,
    };
    Some(VolumeCapability {
        block: None,
        mount: Some(MountVolume::default()),
        access_mode: Some(AccessMode { mode: mode.into() }),
    })
}

impl Claim {
    pub fn dynamic(site: &Site, name: &'static str) -> Option<Claim> {
        let request = CreateVolumeRequest {
            name: name.into(),
            volume_capabilities: Vec::from_iter(capability(true)),
            ..Default::default()
        };
        let created = call(site, 0, "CreateVolume", async |channel| {
            ControllerClient::new(channel).create_volume(request).await
        })?;
        Some(Claim {
            name,
            is_single: true,
            id: created.volume?.volume_id,
            slots: Mutex::default(),
        })
    }

    /// A shared volume for the existing directory `/NAME`.
    pub fn fixed(name: &'static str) -> Claim {
        Claim {
            name,
            is_single: false,
            id: format!("/{name}"),
            slots: Mutex::default(),
        }
    }

    pub fn directory(&self) -> String {
        match self.is_single {
            true => format!("csi/volumes/{}/files", self.name),
            false => self.name.into(),
        }
    }

    /// Creates or deletes a pod. The pod of a single-node volume replaces all others.
    pub fn schedule(&self, at: usize, pod: Option<usize>) {
        let mut slots = self.slots.lock().expect("no thread has panicked");
        if self.is_single {
            slots.iter_mut().for_each(|slot| slot.pod = None);
        }
        slots[at].pod = pod;
    }

    pub fn has_pod(&self, at: usize) -> bool {
        self.slots.lock().expect("no thread has panicked")[at]
            .pod
            .is_some()
    }

    /// Whether the workers without a pod are done with the volume.
    pub fn is_tidy(&self) -> bool {
        let is_tidy =
            |slot: &Slot| slot.pod.is_some() || (slot.attachment == Attachment::None && !slot.is_in_use);
        self.slots
            .lock()
            .expect("no thread has panicked")
            .iter()
            .all(is_tidy)
    }

    pub fn run_attacher(&self, site: &Site, mut random: Random) {
        while !site.is_over.load(Ordering::Relaxed) {
            std::thread::sleep(POLL);
            let [at, leader] = [(); 2].map(|()| random.below(site.workers.len() as u64) as usize);
            if !site.workers[leader].is_linked() {
                continue;
            }
            let mut slots = self.slots.lock().expect("no thread has panicked");
            let is_free = !self.is_single || slots.iter().all(|slot| slot.attachment == Attachment::None);
            let slot = &mut slots[at];
            let may_leave = slot.pod.is_none() && !(slot.is_in_use && site.workers[at].is_linked());
            let is_attach = match slot.attachment {
                Attachment::None if slot.pod.is_some() && is_free => true,
                Attachment::Requested | Attachment::Done if may_leave => false,
                Attachment::Requested => true,
                Attachment::Leaving => false,
                Attachment::None | Attachment::Done => continue,
            };
            let (verb, during, after) = match is_attach {
                true => ("attach", Attachment::Requested, Attachment::Done),
                false => ("detach", Attachment::Leaving, Attachment::None),
            };
            slot.attachment = during;
            drop(slots);
            let volume_id = self.id.clone();
            let node_id = WORKERS[at].to_string();
            let what = format!("{verb} {} at {node_id}", self.name);
            let done = call(site, leader, &what, async |channel| {
                let mut client = ControllerClient::new(channel);
                if is_attach {
                    let request = AttachRequest {
                        volume_id,
                        node_id,
                        volume_capability: capability(self.is_single),
                    };
                    client.controller_publish_volume(request).await
                } else {
                    client
                        .controller_unpublish_volume(DetachRequest { volume_id, node_id })
                        .await
                }
            });
            match done {
                // The response was lost.
                Some(_) if random.below(4) == 0 => {}
                Some(_) => self.slots.lock().expect("no thread has panicked")[at].attachment = after,
                None => std::thread::sleep(BACK_OFF),
            }
        }
    }

    pub fn run_kubelet(&self, site: &Site, at: usize, republishes: bool, random: Random) {
        let mut kubelet = Kubelet {
            site,
            claim: self,
            at,
            republishes,
            random,
            boots: 0,
            wanted: None,
            pod: None,
            is_staged: false,
            published: None,
            started: None,
        };
        while !site.is_over.load(Ordering::Relaxed) {
            std::thread::sleep(kubelet.step().map_or(BACK_OFF, |()| POLL));
        }
    }
}

/// The part of a kubelet that looks after one volume.
struct Kubelet<'a> {
    site: &'a Site,
    claim: &'a Claim,
    at: usize,
    republishes: bool,
    random: Random,
    boots: usize,
    /// The pod of which it has last heard.
    wanted: Option<usize>,
    /// The pod that it has begun to set up.
    pod: Option<usize>,
    is_staged: bool,
    published: Option<Instant>,
    started: Option<Instant>,
}

impl Kubelet<'_> {
    /// Returns `None` after a failure.
    fn step(&mut self) -> Option<()> {
        let worker = &self.site.workers[self.at];
        if !worker.is_up.load(Ordering::Relaxed) {
            return Some(());
        }
        let boots = worker.boots.load(Ordering::Relaxed);
        if std::mem::replace(&mut self.boots, boots) != boots {
            self.published = None;
            self.is_staged &= self.random.below(2) == 0;
        }
        let mut slots = self.claim.slots.lock().expect("no thread has panicked");
        let slot = &mut slots[self.at];
        if worker.is_linked() {
            self.wanted = slot.pod;
        }
        let may_set_up = worker.is_linked() && slot.attachment == Attachment::Done;
        if may_set_up && self.pod.is_none() && self.wanted.is_some() {
            self.pod = self.wanted;
            slot.is_in_use = true;
        }
        let is_in_use = slot.is_in_use;
        drop(slots);
        match self.pod {
            Some(pod) if self.pod != self.wanted => self.tear_down(pod),
            Some(pod) if may_set_up || self.published.is_some() => self.set_up(pod),
            None if is_in_use && self.wanted.is_none() => {
                self.is_staged = false;
                let request = self.place(self.staging());
                self.call("unstage", async |mut node| {
                    node.node_unstage_volume(request.clone()).await
                })?;
                self.claim.slots.lock().expect("no thread has panicked")[self.at].is_in_use = false;
                Some(())
            }
            _ => Some(()),
        }
    }

    /// Makes a call, and sometimes repeats it.
    fn call(
        &mut self,
        verb: &str,
        send: impl AsyncFn(NodeClient<Channel>) -> Result<Response<Empty>, Status>,
    ) -> Option<()> {
        let what = format!("{verb} {}", self.claim.name);
        for _ in 0..=self.random.below(4) / 3 {
            call(self.site, self.at, &what, |channel| {
                send(NodeClient::new(channel))
            })?;
        }
        Some(())
    }

    fn staging(&self) -> String {
        format!("/run/{}-staging", self.claim.name)
    }

    fn target(&self, pod: usize) -> String {
        format!("/run/{}-pod{pod}", self.claim.name)
    }

    fn place(&self, path: String) -> PathRequest {
        PathRequest {
            volume_id: self.claim.id.clone(),
            path,
        }
    }

    fn is_running(&self) -> bool {
        let home = self.site.workers[self.at].machine().home().to_path_buf();
        File::open(home.join(format!("pod-{}", self.claim.name))).is_ok_and(|file| file.try_lock().is_err())
    }

    /// Runs a command of the container runtime, unless the machine has gone down since this step began.
    fn runtime(&self, words: &str) {
        let worker = &self.site.workers[self.at];
        let machine = worker.machine();
        if machine.is_on()
            && worker.is_up.load(Ordering::Relaxed)
            && worker.boots.load(Ordering::Relaxed) == self.boots
        {
            machine.run(&format!("/run/stubs/docker {words}"));
        }
    }

    fn set_up(&mut self, pod: usize) -> Option<()> {
        let Claim {
            name, is_single, id, ..
        } = self.claim;
        if !self.is_staged {
            let request = StageRequest {
                volume_id: id.clone(),
                staging_target_path: self.staging(),
                volume_capability: capability(*is_single),
            };
            self.call("stage", async |mut node| {
                node.node_stage_volume(request.clone()).await
            })?;
            self.is_staged = true;
        }
        if self
            .published
            .is_none_or(|time| self.republishes && time.elapsed() > REPUBLISH_INTERVAL)
        {
            let request = PublishRequest {
                volume_id: id.clone(),
                staging_target_path: self.staging(),
                target_path: self.target(pod),
                volume_capability: capability(*is_single),
                readonly: false,
            };
            let done = self.call("publish", async |mut node| {
                node.node_publish_volume(request.clone()).await
            });
            // A failed repetition does not keep the container from starting.
            done.or(self.published.map(drop))?;
            self.published = Some(Instant::now());
        }
        if !self.is_running() && self.started.is_none_or(|time| time.elapsed() > BACK_OFF) {
            let log = super::site::log_name(*is_single, self.at);
            self.runtime(&format!("pod-start {} {name} {log}", self.target(pod)));
            self.started = Some(Instant::now());
        }
        Some(())
    }

    fn tear_down(&mut self, pod: usize) -> Option<()> {
        if self.is_running() {
            self.runtime(&format!("pod-stop {}", self.claim.name));
            std::thread::sleep(POLL);
            return (!self.is_running()).then_some(());
        }
        let request = self.place(self.target(pod));
        self.call("unpublish", async |mut node| {
            node.node_unpublish_volume(request.clone()).await
        })?;
        self.pod = None;
        self.published = None;
        self.started = None;
        Some(())
    }
}
