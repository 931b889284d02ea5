//! The CSI driver on two workers that have joined, called over its socket as the sidecars and the kubelet do.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixStream;

use quorumfs_csi::content_source::Type as Source;
use quorumfs_csi::controller_client::ControllerClient;
use quorumfs_csi::identity_client::IdentityClient;
use quorumfs_csi::node_client::NodeClient;
use quorumfs_csi::*;
use quorumfs_tests::Sandbox;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::machines::Machine;
use tokio::runtime::Runtime;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Response, Status};

use crate::manual::examples::worker_example;
use crate::setup::machines::{installed, invite, run};

const MIB: i64 = 1 << 20;
const STAGING: &str = "/run/staging";

struct Worker<'a> {
    machine: &'a Machine,
    runtime: Runtime,
    channel: Channel,
}

impl<'a> Worker<'a> {
    fn join(sandbox: &Sandbox, node: &Machine, machine: &'a Machine) -> Worker<'a> {
        let example = worker_example();
        let [invitation, join] = [0, 1].map(|line| {
            example
                .lines()
                .nth(line)
                .and_then(|line| line.split('#').next())
                .expect("two lines")
        });
        invite(node, invitation.trim_start_matches("quorumfs invite "), machine);
        run(machine, &format!("{join} <invitation; {join} <invitation"));
        let runtime = Runtime::new().expect("start a runtime");
        let socket = format!("unix://{}", machine.file("/run/quorumfs-volumes/.csi/csi.sock"));
        let channel =
            runtime.block_on(async { Endpoint::from_shared(socket).expect("an address").connect_lazy() });
        let worker = Worker {
            machine,
            runtime,
            channel,
        };
        worker.start(sandbox);
        worker
    }

    fn start(&self, sandbox: &Sandbox) {
        let command =
            "sh -ac '. /etc/quorumfs/volumes.env; echo $$ >plugin.pid; exec quorumfs volume-plugin'";
        self.machine.start(sandbox, "plugin", command);
        wait_for("the driver responds", HANG, || {
            self.call(self.node().node_get_info(Empty {})).is_ok()
        });
    }

    fn kill(&self) {
        run(
            self.machine,
            "kill -9 $(cat plugin.pid); flock /run/quorumfs-volumes true",
        );
    }

    fn call<T>(&self, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
        self.runtime.block_on(call).map(Response::into_inner)
    }

    fn controller(&self) -> ControllerClient<Channel> {
        ControllerClient::new(self.channel.clone())
    }

    fn node(&self) -> NodeClient<Channel> {
        NodeClient::new(self.channel.clone())
    }

    fn is_ready(&self) -> bool {
        let response = self.call(IdentityClient::new(self.channel.clone()).probe(Empty {}));
        response
            .expect("a probe never fails")
            .ready
            .is_some_and(|ready| ready.value)
    }

    fn name(&self) -> String {
        self.call(self.node().node_get_info(Empty {}))
            .expect("a complete response")
            .node_id
    }

    fn create(&self, request: CreateVolumeRequest) -> Result<String, Status> {
        Ok(self
            .call(self.controller().create_volume(request))?
            .volume
            .expect("a complete response")
            .volume_id)
    }

    fn delete(&self, id: &str) -> Result<Empty, Status> {
        self.call(self.controller().delete_volume(DeleteRequest { id: id.into() }))
    }

    fn snapshot(&self, id: &str, name: &str) -> Result<String, Status> {
        let request = CreateSnapshotRequest {
            source_volume_id: id.into(),
            name: name.into(),
            ..Default::default()
        };
        Ok(self
            .call(self.controller().create_snapshot(request))?
            .snapshot
            .expect("a complete response")
            .snapshot_id)
    }

    fn attach(&self, id: &str, mode: Mode) -> Result<Empty, Status> {
        let request = AttachRequest {
            volume_id: id.into(),
            node_id: self.name(),
            volume_capability: Some(capability(mode)),
        };
        self.call(self.controller().controller_publish_volume(request))
    }

    fn detach(&self, id: &str, worker: &str) {
        let request = DetachRequest {
            volume_id: id.into(),
            node_id: worker.into(),
        };
        self.call(self.controller().controller_unpublish_volume(request))
            .expect("a complete response");
    }

    fn stage(&self, id: &str, mode: Mode) -> Result<Empty, Status> {
        let request = StageRequest {
            volume_id: id.into(),
            staging_target_path: STAGING.into(),
            volume_capability: Some(capability(mode)),
        };
        self.call(self.node().node_stage_volume(request))
    }

    fn unstage(&self, id: &str) -> Result<Empty, Status> {
        self.call(self.node().node_unstage_volume(at(id, STAGING)))
    }

    fn publish(&self, id: &str, mode: Mode, target: &str, readonly: bool) -> Result<Empty, Status> {
        self.call(self.node().node_publish_volume(PublishRequest {
            volume_id: id.into(),
            staging_target_path: STAGING.into(),
            target_path: target.into(),
            volume_capability: Some(capability(mode)),
            readonly,
        }))
    }

    fn unpublish(&self, id: &str, target: &str) {
        self.call(self.node().node_unpublish_volume(at(id, target)))
            .expect("a complete response");
    }

    fn statistics(&self, id: &str, target: &str) -> Result<VolumeStats, Status> {
        self.call(self.node().node_get_volume_stats(at(id, target)))
    }

    /// Makes each call twice, as all may be repeated.
    fn set_up(&self, id: &str, mode: Mode, target: &str) {
        for _ in 0..2 {
            self.attach(id, mode).expect("a complete response");
            self.stage(id, mode).expect("a complete response");
            self.publish(id, mode, target, false)
                .expect("a complete response");
        }
    }

    fn tear_down(&self, id: &str, target: &str) {
        for _ in 0..2 {
            self.unpublish(id, target);
            wait_for("the volume is unstaged", HANG, || self.unstage(id).is_ok());
            self.detach(id, &self.name());
        }
    }
}

fn at(id: &str, path: &str) -> PathRequest {
    PathRequest {
        volume_id: id.into(),
        path: path.into(),
    }
}

fn capability(mode: Mode) -> VolumeCapability {
    VolumeCapability {
        block: None,
        mount: Some(MountVolume::default()),
        access_mode: Some(AccessMode { mode: mode.into() }),
    }
}

fn range(required_bytes: i64) -> Option<CapacityRange> {
    Some(CapacityRange {
        required_bytes,
        limit_bytes: 0,
    })
}

fn volume(name: &str, bytes: i64) -> CreateVolumeRequest {
    CreateVolumeRequest {
        name: name.into(),
        capacity_range: range(bytes),
        volume_capabilities: vec![capability(Mode::MultiNodeMultiWriter)],
        ..Default::default()
    }
}

fn copy(name: &str, bytes: i64, source: fn(Reference) -> Source, id: &str) -> CreateVolumeRequest {
    let r#type = Some(source(Reference { id: id.into() }));
    CreateVolumeRequest {
        volume_content_source: Some(ContentSource { r#type }),
        ..volume(name, bytes)
    }
}

fn code<T>(result: Result<T, Status>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

fn is_abnormal(statistics: Result<VolumeStats, Status>) -> bool {
    statistics
        .expect("a complete response")
        .volume_condition
        .expect("a complete response")
        .abnormal
}

#[test]
fn volume_life_cycle() {
    const MODE: Mode = Mode::MultiNodeMultiWriter;
    let sandbox = Sandbox::heavy("csi-life");
    let [a, b, c] = &installed(&sandbox, ["a", "b", "c"]);
    run(a, "quorumfs init a");
    let [one, other] = [b, c].map(|machine| Worker::join(&sandbox, a, machine));
    run(
        a,
        &format!(
            "fails 'was already used' quorumfs join <{}/invitation",
            b.home().display()
        ),
    );

    run(
        a,
        "quorumfs invite d --volumes >late; quorumfs invite --list | grep volumes; quorumfs invite --revoke d; fails revoked quorumfs join <late",
    );

    let id = &one.create(volume("data", 2 * MIB)).unwrap();
    assert_eq!(&other.create(volume("data", 2 * MIB)).unwrap(), id);
    assert_eq!(code(one.create(volume("data", 3 * MIB))), Code::AlreadyExists);
    let spoilers: [fn(&mut CreateVolumeRequest); 5] = [
        |request| request.name.clear(),
        |request| request.volume_capabilities[0].block = Some(Empty {}),
        |request| request.parameters = [("colour".into(), "red".into())].into(),
        |request| request.parameters = [("mode".into(), "999".into())].into(),
        |request| {
            request.volume_capabilities[0].mount.as_mut().unwrap().mount_flags =
                vec!["ro,log-file=/etc/x".into()]
        },
    ];
    for spoil in spoilers {
        let mut request = volume("spoiled", MIB);
        spoil(&mut request);
        assert_eq!(code(one.create(request)), Code::InvalidArgument);
    }

    one.set_up(id, MODE, "/run/pod");
    other.set_up(id, MODE, "/run/pod");
    other.publish(id, MODE, "/run/reader", true).unwrap();
    assert_eq!(
        code(other.publish(id, MODE, "/run/reader", false)),
        Code::AlreadyExists
    );
    run(
        b,
        "setpriv --reuid 7 sh -c 'echo first >/run/pod/file'; fails quota dd if=/dev/zero of=/run/pod/large bs=1M count=3 conv=fsync",
    );
    run(
        c,
        "grep first /run/reader/file; fails Read-only touch /run/reader/new; grep /run/reader /proc/mounts | grep nosuid",
    );
    other.unpublish(id, "/run/reader");
    run(a, "quorumfs ls -l -C csi/volumes | grep -w 0*700");

    // The mount and its users outlive the driver.
    one.kill();
    run(b, "echo second >>/run/pod/file");
    one.start(&sandbox);
    let expansion = ExpandRequest {
        volume_id: id.clone(),
        capacity_range: range(8 * MIB),
        volume_capability: None,
    };
    assert_eq!(
        one.call(one.controller().controller_expand_volume(expansion))
            .unwrap()
            .capacity_bytes,
        8 * MIB
    );
    run(b, "dd if=/dev/zero of=/run/pod/large bs=1M count=3 conv=fsync");
    wait_for("the statistics show the new size", HANG, || {
        one.statistics(id, "/run/pod")
            .unwrap()
            .usage
            .first()
            .is_some_and(|bytes| bytes.total == 8 * MIB && bytes.used >= 3 * MIB)
    });
    assert_eq!(code(one.statistics(id, "/run/elsewhere")), Code::NotFound);

    let snapshot = &one.snapshot(id, "before").unwrap();
    run(b, "echo third >>/run/pod/file");
    assert_eq!(&other.snapshot(id, "before").unwrap(), snapshot);
    assert_eq!(
        code(one.create(copy("small", MIB, Source::Volume, id))),
        Code::OutOfRange
    );
    assert_eq!(
        code(one.create(copy("lost", MIB, Source::Snapshot, "gone@9"))),
        Code::NotFound
    );
    let clone = &one.create(copy("clone", 8 * MIB, Source::Volume, id)).unwrap();
    let restored = &one
        .create(copy("restored", 8 * MIB, Source::Snapshot, snapshot))
        .unwrap();
    assert_eq!(code(one.snapshot(clone, "before")), Code::AlreadyExists);
    let contents = run(
        a,
        "for name in clone restored; do quorumfs get csi/volumes/$name/files/file | xargs; done",
    );
    assert_eq!(contents, "first second third\nfirst second\n");
    run(b, "mkdir /run/pod/cache; sync /run/pod");
    run(a, "quorumfs snapshot exclude csi/volumes/data/files/cache");
    assert_eq!(code(one.snapshot(id, "partial")), Code::FailedPrecondition);

    // A new pod gets a new mount, and the old pod keeps the dead one until its publish is repeated.
    c.kill("quorumfs-mount");
    assert!(is_abnormal(other.statistics(id, "/run/pod")));
    other.publish(id, MODE, "/run/next", false).unwrap();
    run(c, "grep third /run/next/file; fails 'not connected' ls /run/pod/");
    assert!(is_abnormal(other.statistics(id, "/run/pod")) && !is_abnormal(other.statistics(id, "/run/next")));
    other.publish(id, MODE, "/run/pod", false).unwrap();
    run(c, "grep third /run/pod/file");
    other.unpublish(id, "/run/pod");
    assert_eq!(code(other.unstage(id)), Code::Unavailable);
    other.tear_down(id, "/run/next");
    assert_eq!(code(one.delete(id)), Code::FailedPrecondition);
    one.tear_down(id, "/run/pod");
    one.delete(id).unwrap();

    // A late call spares the successor, and a static volume is never deleted.
    let successor = &one.create(volume("data", MIB)).unwrap();
    one.delete(id).unwrap();
    assert_eq!(code(one.attach(id, MODE)), Code::NotFound);
    one.attach(successor, MODE).unwrap();
    run(a, "echo old | quorumfs put - projects/site/page");
    one.set_up("/projects/site", MODE, "/run/site");
    run(b, "grep old /run/site/page");
    one.tear_down("/projects/site", "/run/site");
    for id in ["/projects/site", successor, clone, restored] {
        one.delete(id).unwrap();
    }
    one.call(
        one.controller()
            .delete_snapshot(DeleteRequest { id: snapshot.clone() }),
    )
    .unwrap();
    let left = "for name in volumes snapshots drafts; do quorumfs ls -C csi/$name; done
        { quorumfs snapshot list; quorumfs token list; } | sed -n '/csi-clone/p; /volume on/p; /invitation/p'; quorumfs get projects/site/page";
    assert_eq!(run(a, left), "old\n");
    run(
        b,
        "test ! -e /run/pod; test -z \"$(grep fuse.quorumfs /proc/mounts | grep ' /run/')\"",
    );
}

#[test]
fn detach_fences_the_writer() {
    const MODE: Mode = Mode::SingleNodeSingleWriter;
    let sandbox = Sandbox::heavy("csi-fence");
    let [a, b, c] = &installed(&sandbox, ["a", "b", "c"]);
    run(a, "quorumfs init a");
    let [old, new] = [b, c].map(|machine| Worker::join(&sandbox, a, machine));
    let id = &old.create(volume("data", 8 * MIB)).unwrap();
    // An interrupted attachment leaves a token without a record, which must not lock the volume.
    new.attach(id, MODE).unwrap();
    run(a, "quorumfs rm -r /csi/attachments");
    old.set_up(id, MODE, "/run/pod");
    assert_eq!(
        code(old.publish(id, MODE, "/run/second", false)),
        Code::FailedPrecondition
    );
    assert_eq!(code(new.attach(id, MODE)), Code::FailedPrecondition);
    assert_eq!(code(new.stage(id, MODE)), Code::FailedPrecondition);
    run(b, "echo old >/run/pod/log; sync /run/pod/log");

    // The worker is cut off with a write that it has not committed.
    run(
        b,
        "exec 3>>/run/pod/log; ip link set eth0 down; { echo stale >&3; sync /run/pod/log || touch refused; } >/dev/null 2>&1 &",
    );
    new.detach(id, "b");
    new.set_up(id, MODE, "/run/pod");
    run(c, "echo new >>/run/pod/log; sync /run/pod/log");
    run(
        b,
        "ip link set eth0 up; until test -e refused; do sleep 0.1; done",
    );
    assert!(is_abnormal(old.statistics(id, "/run/pod")));
    assert_eq!(
        code(old.publish(id, MODE, "/run/pod", false)),
        Code::FailedPrecondition
    );
    old.tear_down(id, "/run/pod");
    assert_eq!(
        run(c, "echo newer >>/run/pod/log; cat /run/pod/log"),
        "old\nnew\nnewer\n"
    );
}

#[test]
fn killed_clone_is_swept() {
    let sandbox = Sandbox::heavy("csi-sweep");
    let [a, b] = &installed(&sandbox, ["a", "b"]);
    run(a, "quorumfs init a");
    let worker = Worker::join(&sandbox, a, b);
    let id = &worker.create(volume("data", MIB)).unwrap();
    // The clone stops where it unmounts its temporary mount.
    worker.kill();
    run(
        b,
        r##"mkdir /run/slow; cp "$(command -v quorumfs)" /run/slow
        printf '#!/bin/sh\ncase $1 in --token-file) exec /run/bin/quorumfs-mount "$@" ;; esac\ntouch /run/stopped; exec sleep 999' >/run/slow/quorumfs-mount
        chmod +x /run/slow/quorumfs-mount; echo PATH=/run/slow:$PATH >>/etc/quorumfs/volumes.env"##,
    );
    worker.start(&sandbox);
    let request = copy("clone", MIB, Source::Volume, id);
    std::thread::scope(|scope| {
        scope.spawn(|| worker.create(request.clone()).unwrap_err());
        run(b, "until test -e /run/stopped; do sleep 0.05; done");
        assert_eq!(code(worker.create(request.clone())), Code::Aborted);
        run(
            a,
            "quorumfs snapshot create csi-clone-$(quorumfs ls -C csi/drafts | tr -d /)",
        );
        worker.kill();
    });
    run(b, "rm -r /run/slow");
    worker.start(&sandbox);
    wait_for("the leftovers are gone", HANG, || {
        run(a, "quorumfs ls -C csi/drafts; { quorumfs snapshot list; quorumfs token list; } | sed -n '/csi-clone/p; /draft/p'").is_empty()
    });
    run(b, "test -z \"$(grep /.drafts/ /proc/mounts)\"");
    worker.create(request).unwrap();
}

#[test]
fn volume_is_deleted_on_full_disks() {
    const MODE: Mode = Mode::SingleNodeWriter;
    let sandbox = Sandbox::heavy("csi-full");
    let [a, b] = &installed(&sandbox, ["a", "b"]);
    // `init` refuses a data directory in memory.
    run(
        a,
        r#"mount -t tmpfs -o size=200m,mode=755 none /var/lib
        printf 'slot = 1\nmembers = ["10.99.0.1:3030"]\nhttp = "10.99.0.1:8081"\ndata = "/var/lib/quorumfs"\n' >>/etc/quorumfs/node.toml"#,
    );
    a.start(
        &sandbox,
        "node",
        "quorumfs-node --config /etc/quorumfs/node.toml --insecure-plaintext",
    );
    wait_for("the node creates mount tokens", HANG, || {
        a.run("quorumfs token create probe --mount").status.success()
    });
    let worker = Worker::join(&sandbox, a, b);
    let id = &worker.create(volume("data", 0)).unwrap();
    worker.set_up(id, MODE, "/run/pod");
    run(
        b,
        "fails 'No space' dd if=/dev/urandom of=/run/pod/large bs=1M conv=fsync",
    );
    worker.tear_down(id, "/run/pod");
    worker.delete(id).unwrap();
    assert_eq!(run(a, "quorumfs ls -C csi/volumes"), "");
}

#[test]
fn repeated_publish_replaces_only_a_crashed_mount() {
    const MODE: Mode = Mode::MultiNodeMultiWriter;
    const ID: &str = "/media/films";
    let sandbox = Sandbox::heavy("csi-repeat");
    let [a, b] = &installed(&sandbox, ["a", "b"]);
    run(
        a,
        "quorumfs init a; echo kept | quorumfs put - media/films/file; quorumfs quota set media --bytes 1G",
    );
    let worker = Worker::join(&sandbox, a, b);
    worker.set_up(ID, MODE, "/run/pod");
    assert!(!run(a, "quorumfs quota list; quorumfs token list").contains("films"));

    run(b, "ip link set eth0 down");
    worker.publish(ID, MODE, "/run/pod", false).unwrap();
    run(b, "ip link set eth0 up");
    b.kill("quorumfs-mount");
    wait_for("the mount is replaced", HANG, || {
        worker.publish(ID, MODE, "/run/pod", false).is_ok()
    });
    run(b, "grep kept /run/pod/file");

    worker.detach(ID, "b");
    b.kill("quorumfs-mount");
    for _ in 0..2 {
        assert_eq!(
            code(worker.publish(ID, MODE, "/run/pod", false)),
            Code::FailedPrecondition
        );
    }
    assert!(!run(a, "quorumfs token list").contains("volume on"));
    worker.tear_down(ID, "/run/pod");
}

#[test]
fn restores_and_backups_omit_live_state() {
    const MODE: Mode = Mode::SingleNodeWriter;
    let sandbox = Sandbox::heavy("csi-restore");
    let [a, b] = &installed(&sandbox, ["a", "b"]);
    run(a, "quorumfs init a");
    let worker = Worker::join(&sandbox, a, b);
    let mut request = volume("data", MIB);
    request.parameters = [("csi.storage.k8s.io/pvc/name".into(), "photos".into())].into();
    let id = &worker.create(request).unwrap();
    let stranger = AttachRequest {
        volume_id: id.clone(),
        node_id: "stranger".into(),
        volume_capability: Some(capability(Mode::MultiNodeMultiWriter)),
    };
    wait_for("the cluster knows all its workers", HANG, || {
        code(worker.call(worker.controller().controller_publish_volume(stranger.clone()))) == Code::NotFound
    });
    worker.attach(id, MODE).unwrap();
    worker.snapshot(id, "saved").unwrap();
    run(
        a,
        "quorumfs snapshot create attached; quorumfs backup add vault --every 1d | quorumfs backup init $PWD/vault
        quorumfs backup run vault; grep -r photos vault --include description.json",
    );
    assert_eq!(
        run(a, "find vault -path '*/csi/*/*' ! -path '*/csi/volumes/*'"),
        ""
    );
    worker.detach(id, "b");
    run(
        a,
        "quorumfs restore / --at attached; quorumfs backup restore $PWD/vault --overwrite --delete",
    );
    assert_eq!(run(a, "quorumfs ls -C csi/attachments"), "");
    run(a, "quorumfs ls csi/snapshots/saved/files");
    // An older backup has records in that directory, so it is not restored into a new cluster either.
    let restored = run(
        a,
        "quorumfs rm -r csi; quorumfs backup restore $PWD/vault >&2; quorumfs ls -C csi",
    );
    assert!(
        restored.contains("volumes") && !restored.contains("attachments"),
        "{restored}"
    );
}

#[test]
fn shut_out_worker_drops_its_sidecars() {
    let sandbox = Sandbox::heavy("csi-shut-out");
    let [a, b] = &installed(&sandbox, ["a", "b"]);
    run(a, "quorumfs init a");
    let worker = Worker::join(&sandbox, a, b);
    wait_for("the driver is ready", HANG, || worker.is_ready());
    // The preface of HTTP/2, and empty settings.
    let mut sidecar = UnixStream::connect(b.file("/run/quorumfs-volumes/.csi/csi.sock")).unwrap();
    sidecar
        .write_all(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n\0\0\0\x04\0\0\0\0\0")
        .unwrap();
    sidecar.set_read_timeout(Some(2 * HANG)).unwrap();

    wait_for("the worker is fenced", HANG, || {
        a.run("quorumfs machines fence b");
        !worker.is_ready()
    });
    run(b, "fails 'is fenced' quorumfs doctor");
    loop {
        const GO_AWAY: u8 = 7;
        let mut header = [0; 9];
        sidecar.read_exact(&mut header).unwrap();
        if header[3] == GO_AWAY {
            break;
        }
        sidecar.read_exact(&mut vec![0; header[2].into()]).unwrap();
    }
    run(a, "quorumfs machines unfence b");
    wait_for("the driver is ready again", HANG, || {
        let probed = worker.call(worker.node().node_get_info(Empty {}));
        probed.is_ok() && worker.is_ready()
    });
    run(
        a,
        "quorumfs token revoke \"$(quorumfs token list | awk '/volumes of/ { print $1 }')\"",
    );
    wait_for("the revocation is noticed", HANG, || !worker.is_ready());
}

#[test]
fn group_of_a_pod_is_applied_once() {
    const MODE: Mode = Mode::SingleNodeMultiWriter;
    let sandbox = Sandbox::heavy("csi-group");
    let [a, b] = &installed(&sandbox, ["a", "b"]);
    run(a, "quorumfs init a");
    let worker = Worker::join(&sandbox, a, b);
    let id = &worker.create(volume("data", MIB)).unwrap();
    worker.set_up(id, MODE, "/run/first");
    run(
        b,
        "umask 077; touch /run/outside; cd /run/first; mkdir in; touch in/file; ln -s /run/outside link",
    );
    let mount = Some(MountVolume {
        fs_type: "quorumfs".into(),
        volume_mount_group: "77".into(),
        ..Default::default()
    });
    let request = PublishRequest {
        volume_id: id.clone(),
        staging_target_path: STAGING.into(),
        target_path: "/run/pod".into(),
        volume_capability: Some(VolumeCapability {
            mount,
            ..capability(MODE)
        }),
        readonly: false,
    };
    let modes = "cd /run/pod; stat -c %g:%a . in in/file /run/outside | xargs";
    worker
        .call(worker.node().node_publish_volume(request.clone()))
        .unwrap();
    assert_eq!(run(b, modes), "77:2777 77:2770 77:660 0:600\n");
    run(b, "chmod 00700 /run/pod /run/pod/in/file");
    worker.call(worker.node().node_publish_volume(request)).unwrap();
    assert_eq!(run(b, modes), "77:700 77:2770 77:700 0:600\n");
}
