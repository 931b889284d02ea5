//! Every kind of credential of the previous release keeps its reach and its listing through a rolling
//! upgrade, and the new release creates the same credentials during and after it.
//!
//! The previous release is the oracle. Invitations need TLS, and are left to
//! `clients_work_before_and_after_their_own_upgrade`.

mod no_gain;

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;

use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_tests::healing::{ask, assert_same_metadata};
use quorumfs_tests::http::Http;
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};
use serde_json::{Value, json};

use self::no_gain::Witnesses;
use super::{PREVIOUS, mount_old, start_old};
use crate::access::logins::{Credential, add_user};
use crate::s3::access::{create_token, keys_of, text};

const FILES: [&str; 7] = [
    "open/file",
    "open/closed",
    "own/file",
    "home/anna/diary",
    "teams/office/plan",
    "teams/studio/sketch",
    ".snapshots/before/open/file",
];
const DIRECTORIES: [&str; 4] = ["open", "own", "home/anna", "teams/office"];
const PAGES: [&str; 4] = ["/status", "/tokens", "/users", "/backups/vault"];

/// The way in which a credential is presented.
enum Door {
    /// A header, and for a token its S3 keys in the response that created it.
    Http(Credential, Option<Value>),
    /// The path of a share link.
    Link(String),
    Mount(MountToken),
    /// Nobody can present it.
    Closed,
}

struct Sample {
    label: String,
    id: String,
    door: Door,
}

/// For each label, what the credential may do and how it is listed.
type Observations = BTreeMap<String, Value>;

struct Setting<'a> {
    sandbox: &'a Sandbox,
    /// It precedes the cluster, so that it is unmounted while the nodes still run.
    trusted: Mount,
    cluster: Cluster<'a>,
    anna: Credential,
}

impl<'a> Setting<'a> {
    fn start(sandbox: &'a Sandbox) -> Setting<'a> {
        let cluster = Cluster::builder(sandbox).for_faults().s3().guarded().build();
        start_old(&cluster, PREVIOUS);
        cluster.wait_feature_level();
        let admin = cluster.http(1);
        for name in ["office", "studio"] {
            let group = json!({"name": name, "directory": format!("teams/{name}")});
            admin.post("/groups", group.to_string()).expect(&[201]);
        }
        let anna = add_user(
            admin,
            &json!({"name": "anna", "groups": ["office"]}),
            "word of anna",
        );
        let trusted = mount_old(&cluster, PREVIOUS);
        let script = "mkdir -m 777 open own
            for file in open/file own/file home/anna/diary teams/office/plan teams/studio/sketch; do
                echo text >$file
                chmod 666 $file
            done
            echo text >open/closed
            chmod 600 open/closed
            mkdir .snapshots/before";
        shell(&cluster.script_in(trusted.directory(), script));
        Setting {
            sandbox,
            trusted,
            cluster,
            anna,
        }
    }

    /// Creates a token of each kind through the node in `slot`, and the links of some.
    fn create_tokens(&self, slot: usize) -> Vec<Sample> {
        let admin = self.cluster.http(slot);
        let mut samples = Vec::new();
        for mut request in [
            json!({"name": "administrator", "scope": "admin"}),
            json!({"name": "owning administrator", "scope": "admin", "owner": "7:8"}),
            json!({"name": "reader", "scope": "read", "directory": "/", "days": 2}),
            json!({"name": "writer", "scope": "write", "directory": "open"}),
            json!({"name": "limited", "scope": "write"}),
            json!({"name": "owned", "scope": "write", "owner": "7:8"}),
            json!({"name": "personal", "scope": "write", "user": "anna"}),
            json!({"name": "in a team", "scope": "read", "user": "anna", "directory": "teams/office"}),
            json!({"name": "volumes of b", "scope": "admin"}),
            json!({"name": "invitation for volumes of b", "scope": "admin", "days": 1}),
            json!({"name": "share links", "scope": "read", "directory": "open"}),
        ] {
            request["s3"] = true.into();
            samples.push(api_token(create_token(admin, request)));
        }
        let by_anna = json!({"name": "script", "scope": "write", "s3": true}).to_string();
        samples.push(api_token(
            self.anna
                .ask(admin, "POST", "/tokens", &by_anna)
                .expect(&[201])
                .json(),
        ));

        let limited = &named(&samples, "limited").id;
        admin
            .ask("PUT", &format!("/tokens/{limited}/directories/own"), "")
            .expect(&[204]);
        set_contact_key(admin, named(&samples, "volumes of b"));
        let by_worker = json!({"name": "grandchild", "scope": "read", "s3": true}).to_string();
        let created = header_of(named(&samples, "volumes of b")).ask(admin, "POST", "/tokens", &by_worker);
        samples.push(api_token(created.expect(&[201]).json()));
        let link = header_of(named(&samples, "writer")).ask(admin, "POST", "/shares/open/file", "");
        samples.push(link_sample("link of a token", &link.expect(&[201]).json()));

        for mut request in [
            json!({"name": "desk", "scope": "write", "directory": "open"}),
            json!({"name": "viewer", "scope": "read", "directory": "open"}),
            json!({"name": "kiosk", "scope": "write", "directory": "open", "owner": "7:8"}),
            json!({"name": "laptop", "scope": "write", "user": "anna", "directory": "teams/office"}),
            json!({"name": "volume on b for CSI 12", "scope": "write", "directory": "open"}),
            json!({"name": "backup restore", "scope": "write", "days": 30}),
        ] {
            request["mount"] = true.into();
            let token = MountToken::of(self.sandbox, &create_token(admin, request.clone()));
            samples.push(Sample {
                label: text(&request, "name"),
                id: token.id.clone(),
                door: Door::Mount(token),
            });
        }
        samples
    }

    /// Creates the credentials that exist only once.
    fn create_others(&self) -> Vec<Sample> {
        let admin = self.cluster.http(1);
        let common = admin.post("/shares/open/closed", "").expect(&[201]).json();
        let ben = add_user(
            admin,
            &json!({"name": "ben", "groups": ["office"]}),
            "word of ben",
        );
        let own = json!({"name": "script", "scope": "read", "s3": true}).to_string();
        let ended = api_token(ben.ask(admin, "POST", "/tokens", &own).expect(&[201]).json());
        let handed_over = header_of(&ended).ask(admin, "POST", "/shares/teams/office/plan", "");
        let handed_over = handed_over.expect(&[201]).json();
        admin.delete("/users/ben?links_to=anna").expect(&[200]);
        let job = json!({"name": "vault", "interval_s": 3600, "directory": "open"});
        let job = admin.post("/backups", job.to_string()).expect(&[201]).json();
        let listed = listing(admin);
        let id_of = |scope: &str| {
            text(
                listed.iter().find(|token| token["scope"] == scope).expect(scope),
                "id",
            )
        };
        vec![
            link_sample("link of an administrator", &common),
            link_sample("link that was handed over", &handed_over),
            ended,
            Sample {
                label: "issuer of links".into(),
                id: text(&common, "token_id"),
                door: Door::Closed,
            },
            Sample {
                label: "backup job".into(),
                id: id_of("backup"),
                door: Door::Http(Credential::token(&job), None),
            },
            Sample {
                label: "login".into(),
                id: id_of("password"),
                door: Door::Http(self.anna.clone(), None),
            },
            Sample {
                label: "password".into(),
                id: id_of("password"),
                door: Door::Http(Credential::password("anna", "word of anna"), None),
            },
        ]
    }

    fn observe(&self, slot: usize, samples: &[Sample]) -> Observations {
        let listed = listing(self.cluster.http(slot));
        let mut observations = Observations::new();
        for sample in samples {
            let found = listed.iter().find(|token| token["id"] == sample.id);
            let observed = json!({"listed": found.map(comparable), "reach": self.reach(slot, &sample.door)});
            observations.insert(sample.label.clone(), observed);
        }
        observations
    }

    /// Returns the actions that succeed through `door`.
    fn reach(&self, slot: usize, door: &Door) -> Vec<String> {
        let node = self.cluster.http(slot);
        let mut done = Vec::new();
        match door {
            Door::Http(header, created) => {
                let downloads = FILES.map(|file| format!("/download/{file}"));
                for path in downloads.iter().map(String::as_str).chain(PAGES) {
                    done.extend(is_done(header.ask(node, "GET", path, "").status).then(|| path.to_string()));
                }
                for directory in DIRECTORIES {
                    let path = format!("{directory}/probe");
                    if is_done(header.ask(node, "PUT", &format!("/upload/{path}"), "x").status) {
                        done.push(self.take_probe(&path));
                    }
                }
                if let Some(created) = created {
                    let s3 = self.cluster.s3(slot).with_keys(keys_of(created));
                    for path in ["/open/file", "/open/closed", "/own/file", "/anna/diary"] {
                        done.extend(is_done(s3.get(path).status).then(|| format!("S3 {path}")));
                    }
                }
            }
            Door::Link(path) => {
                done.extend(
                    is_done(node.clone().without_token().get(path).status).then(|| "download".to_string()),
                );
            }
            Door::Mount(token) => {
                let mount = token.mount(self.sandbox, "");
                let entries = fs::read_dir(mount.directory()).expect("list a mount");
                done.extend(entries.map(|entry| entry.expect("an entry").file_name().display().to_string()));
                done.sort();
                if fs::write(mount.path("probe"), "x").is_ok() {
                    let created = fs::metadata(mount.path("probe")).expect("stat");
                    done.push(format!("write as {}:{}", created.uid(), created.gid()));
                    fs::remove_file(mount.path("probe")).expect("remove");
                    fs::File::open(mount.directory())
                        .and_then(|root| root.sync_all())
                        .expect("commit");
                }
            }
            Door::Closed => {}
        }
        done
    }

    /// Describes and removes an uploaded file.
    fn take_probe(&self, path: &str) -> String {
        let created = fs::metadata(self.trusted.path(path)).expect("stat");
        fs::remove_file(self.trusted.path(path)).expect("remove");
        format!("write {path} as {}:{}", created.uid(), created.gid())
    }

    #[track_caller]
    fn assert_like(&self, slot: usize, samples: &[Sample], expected: &Observations) {
        for (label, observed) in self.observe(slot, samples) {
            assert_eq!(observed, expected[&label], "{label} at node {slot}");
        }
    }

    fn upgrade(&self, slot: usize) {
        assert!(self.cluster.terminate(slot).success());
        self.cluster.start_node(slot);
        self.cluster.wait_ready();
        self.cluster.wait_at_rest();
    }
}

/// Tells a success from a refusal, and fails the test for anything else.
#[track_caller]
fn is_done(status: u16) -> bool {
    assert!(status < 500, "{status}");
    status < 300
}

fn api_token(created: Value) -> Sample {
    Sample {
        label: text(&created, "name"),
        id: text(&created, "id"),
        door: Door::Http(Credential::token(&created), Some(created)),
    }
}

fn link_sample(label: &str, created: &Value) -> Sample {
    Sample {
        label: label.into(),
        id: text(created, "id"),
        door: Door::Link(text(created, "path")),
    }
}

fn named<'a>(samples: &'a [Sample], label: &str) -> &'a Sample {
    samples.iter().find(|sample| sample.label == label).expect(label)
}

fn header_of(sample: &Sample) -> &Credential {
    match &sample.door {
        Door::Http(header, _) => header,
        _ => panic!("{} has no header", sample.label),
    }
}

fn set_contact_key(node: &Http, sample: &Sample) {
    let body = json!({"contact_secret": format!("secret for {}", node.address())}).to_string();
    header_of(sample)
        .ask(node, "PUT", "/contact-key", &body)
        .expect(&[204]);
}

fn listing(node: &Http) -> Vec<Value> {
    node.get("/tokens").expect(&[200]).json()
}

/// Drops what differs between two tokens of one kind, and the field that the previous release lacks.
fn comparable(token: &Value) -> Value {
    let mut fields = token.as_object().expect("an object").clone();
    for field in ["id", "created", "last_use", "role"] {
        fields.remove(field);
    }
    // These are new too, and must not be set for a credential that has worked.
    fields.retain(|name, value| !(["ended", "out_of_reach"].contains(&name.as_str()) && *value == false));
    fields["expires"] = fields["expires"].is_string().into();
    let creators = token["created_by"].as_array().expect("a list").iter();
    // The nodes have different names.
    let names = creators.map(|creator| &creator[if creator["kind"] == "node" { "kind" } else { "name" }]);
    fields["created_by"] = names.cloned().collect();
    fields.into()
}

fn assert_roles(node: &Http, samples: &[Sample]) {
    let listed = listing(node);
    let listed_as = |label| {
        listed
            .iter()
            .find(|token| token["id"] == named(samples, label).id)
            .expect(label)
    };
    let worker = json!({"kind": "worker", "machine": "b"});
    assert_eq!(listed_as("grandchild")["created_by"][1]["role"], worker);
    for (label, role) in [
        ("desk", json!({"kind": "general"})),
        ("volumes of b", worker),
        (
            "invitation for volumes of b",
            json!({"kind": "worker_invitation", "machine": "b"}),
        ),
        ("backup restore", json!({"kind": "restore"})),
        (
            "volume on b for CSI 12",
            json!({"kind": "volume", "machine": "b", "purpose": "attachment", "subject": "12"}),
        ),
    ] {
        assert_eq!(listed_as(label)["role"], role, "{label}");
    }
}

#[test]
fn every_credential_keeps_its_reach() {
    let sandbox = Sandbox::heavy("upgrade-credentials");
    let setting = Setting::start(&sandbox);
    let cluster = &setting.cluster;
    let mut old = setting.create_tokens(1);
    old.extend(setting.create_others());
    // They add directories, which a mount of the root lists.
    let witnesses = Witnesses::call(&sandbox, cluster, &setting.trusted);
    let expected = setting.observe(1, &old);
    // The comparisons would also pass if the probes could not tell the credentials apart.
    for (label, action, is_permitted) in [
        ("limited", "/download/own/file", true),
        ("limited", "/download/open/file", false),
        ("owned", "write open/probe as 7:8", true),
        ("owned", "S3 /open/file", true),
        ("owned", "S3 /open/closed", false),
        ("personal", "/download/teams/office/plan", true),
        ("personal", "/download/teams/studio/sketch", false),
        ("kiosk", "file", true),
        ("kiosk", "own", false),
        ("link that was handed over", "download", true),
        ("ben: script", "/download/teams/office/plan", false),
    ] {
        let reach = expected[label]["reach"].as_array().expect("a list");
        assert_eq!(reach.contains(&json!(action)), is_permitted, "{label}: {action}");
    }

    setting.upgrade(1);
    witnesses.assert_no_gain(1);
    let mixed = setting.create_tokens(1);
    setting.assert_like(1, &old, &expected);
    setting.assert_like(2, &mixed, &expected);
    assert_roles(cluster.http(1), &old);
    // The old entries have no place for a role that the name does not state.
    let renamed = json!({"name": "plugin", "scope": "admin", "role": {"kind": "worker", "machine": "c"}});
    cluster
        .http(1)
        .post("/tokens", renamed.to_string())
        .expect(&[409]);
    // Our command states the role, which a node of the previous release rejects as an unknown field.
    let script = format!(
        "export QUORUMFS_NODE={} QUORUMFS_TOKEN_FILE='{}'
        quorumfs invite d --volumes --long 2>&1
        quorumfs invite --revoke d 2>&1",
        cluster.http(2).address(),
        cluster.data_directory(2).join("admin-token").display()
    );
    shell(&cluster.script_in(setting.trusted.directory(), &script));
    assert_same_metadata(cluster);

    setting.upgrade(2);
    setting.upgrade(3);
    wait_for("the cluster stores roles", HANG, || {
        cluster
            .http(2)
            .post("/tokens", renamed.to_string())
            .expect(&[201, 409])
            .status
            == 201
    });
    let listed = ask(cluster, 3, "/tokens");
    let plugin = listed
        .as_array()
        .expect("a list")
        .iter()
        .find(|token| token["name"] == "plugin");
    assert_eq!(plugin.expect("the token")["role"], renamed["role"]);
    // This moves an old token to the new layout.
    set_contact_key(cluster.http(2), named(&old, "volumes of b"));
    let new = setting.create_tokens(2);
    for samples in [&old, &mixed, &new] {
        setting.assert_like(3, samples, &expected);
        assert_roles(cluster.http(3), samples);
    }
    witnesses.assert_no_gain(3);
    witnesses.fill_old_names();
    witnesses.assert_no_gain(2);
    assert_same_metadata(cluster);
}
