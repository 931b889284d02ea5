//! Tokens, members and links whose folders and files have a history in the previous release. After the
//! upgrade, none of them may get data that it could not get before, and no ended link may work again.
//!
//! Each file holds a word that no other has, so the words that a *witness* collects describe its reach.

use std::collections::{BTreeMap, BTreeSet};

use quorumfs_tests::http::{Http, Reply};
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::{Cluster, Mount, Sandbox, shell};
use serde_json::{Value, json};

use crate::access::logins::{Credential, add_user};
use crate::s3::access::{create_token, text};

const SNAPSHOTS: [&str; 2] = ["early", "late"];
/// The files as they are created. Each holds `word:` and its path.
const FILES: [&str; 20] = [
    "desk/kept",
    "desk/fixed",
    "desk/deleted-early",
    "desk/deleted-late",
    "desk/closed",
    "desk/taken-over",
    "desk/for-a-link",
    "safe/secret",
    "safe/released",
    "archived/file",
    "service/file",
    "swapped/file",
    "pub/alive",
    "pub/revoked",
    "pub/deleted",
    "pub/uploaded",
    "pub/saved",
    "pub/moved",
    "pub/trashed",
    "pub/album/file",
];
/// The paths that files get later.
const LATER_PATHS: [&str; 4] = [
    "desk/released",
    "archived-2025/file",
    "service-old/file",
    "swapped-old/file",
];
/// It runs between the two snapshots.
const EARLY_CHANGES: &str = "rm desk/deleted-early
    echo word:second-version >safe/released
    mv safe/released desk/released";
/// It runs last. Where a name is filled again, the new file is not meant for those who had the old one.
const LATE_CHANGES: &str = "rm desk/deleted-late desk/taken-over pub/deleted
    echo word:private >desk/taken-over
    chmod 600 desk/closed desk/taken-over
    mv archived archived-2025
    mv service service-old
    mv swapped swapped-old
    mkdir swapped pub/.Trash-1000
    echo word:draft >pub/draft
    mv pub/draft pub/saved
    mv pub/moved pub/elsewhere
    mv pub/trashed pub/.Trash-1000/
    rm -r pub/album
    mkdir pub/album
    for file in swapped/file pub/deleted pub/moved pub/trashed pub/album/file; do echo word:second-$file >$file; done";

enum Witness {
    Sender(Credential),
    Link(String),
    Laptop(MountToken),
}

pub struct Witnesses<'a> {
    sandbox: &'a Sandbox,
    cluster: &'a Cluster<'a>,
    trusted: &'a Mount,
    all: BTreeMap<String, Witness>,
    /// The words that each has collected from the previous release.
    before: BTreeMap<String, BTreeSet<String>>,
}

impl<'a> Witnesses<'a> {
    /// Makes the witnesses and their history in a cluster of the previous release.
    pub fn call(sandbox: &'a Sandbox, cluster: &'a Cluster<'a>, trusted: &'a Mount) -> Witnesses<'a> {
        let mut witnesses = Witnesses {
            sandbox,
            cluster,
            trusted,
            all: BTreeMap::new(),
            before: BTreeMap::new(),
        };
        witnesses.make_history();
        witnesses.before = witnesses.collect(1);
        // The comparisons would also pass if nobody got anything, or everybody everything.
        for (label, word, is_collected) in [
            ("founder", "desk/deleted-early", true),
            ("founder", "desk/taken-over", false),
            ("founder", "archived/file", false),
            ("founder", "replaced desk/fixed", false),
            ("newcomer", "desk/deleted-early", false),
            ("newcomer", "desk/deleted-late", true),
            ("founder's laptop", "desk/deleted-early", false),
            ("founder's laptop", "desk/deleted-late", true),
            ("token of service", "service/file", false),
            ("token of swapped", "second-swapped/file", true),
            ("link to pub/moved", "pub/moved", true),
            ("link to pub/saved", "draft", false),
        ] {
            assert_eq!(
                witnesses.before[label].contains(word),
                is_collected,
                "{label}: {word}"
            );
        }
        witnesses
    }

    fn run(&self, script: &str) {
        shell(
            &self
                .cluster
                .script_in(self.trusted.directory(), &format!("umask 022\n{script}")),
        );
    }

    fn add_member(&mut self, name: &str, groups: &[&str]) -> Credential {
        let fields = json!({"name": name, "groups": groups});
        let cookie = add_user(self.cluster.http(1), &fields, "a long word");
        self.all.insert(name.into(), Witness::Sender(cookie.clone()));
        cookie
    }

    fn add_token(&mut self, label: &str, mut fields: Value) {
        fields["name"] = label.into();
        let token = Credential::token(&create_token(self.cluster.http(1), fields));
        self.all.insert(label.into(), Witness::Sender(token));
    }

    /// Returns the ID of the link.
    fn add_link(&mut self, path: &str, created: Reply) -> String {
        let link = created.expect(&[201]).json();
        self.all
            .insert(format!("link to {path}"), Witness::Link(text(&link, "path")));
        text(&link, "id")
    }

    fn make_history(&mut self) {
        let admin = self.cluster.http(1);
        for name in ["desk", "safe", "archived"] {
            let group = json!({"name": name, "directory": name});
            admin.post("/groups", group.to_string()).expect(&[201]);
        }
        self.add_member("founder", &["desk", "archived"]);
        self.add_member("latecomer", &[]);
        let returner = self.add_member("returner", &["desk", "safe"]);
        self.run(&format!(
            "for file in {}; do mkdir -p ${{file%/*}}; echo word:$file >$file; done
            chmod 644 desk/fixed safe/released
            mkdir .snapshots/early
            {EARLY_CHANGES}",
            FILES.join(" ")
        ));

        self.add_member("newcomer", &["desk"]);
        admin
            .ask("PUT", "/groups/desk/members/latecomer", "")
            .expect(&[204]);
        for directory in ["desk", "service", "swapped"] {
            let fields = json!({"scope": "read", "directory": directory});
            self.add_token(&format!("token of {directory}"), fields);
        }
        self.add_token("newcomer's key", json!({"scope": "write", "user": "newcomer"}));
        let laptop = json!({"name": "old laptop", "scope": "write", "user": "founder", "directory": "desk"});
        let laptop = MountToken::create(self.sandbox, self.cluster, laptop);
        self.all
            .insert("founder's laptop".into(), Witness::Laptop(laptop));
        for name in [
            "alive", "revoked", "deleted", "uploaded", "saved", "moved", "trashed", "album",
        ] {
            let id = self.add_link(
                &format!("pub/{name}"),
                admin.post(&format!("/shares/pub/{name}"), ""),
            );
            if name == "revoked" {
                admin.delete(&format!("/tokens/{id}")).expect(&[200, 204]);
            }
        }
        for path in ["desk/for-a-link", "safe/secret"] {
            self.add_link(path, returner.ask(admin, "POST", &format!("/shares/{path}"), ""));
        }
        self.run(&format!("mkdir .snapshots/late\n{LATE_CHANGES}"));
        admin
            .ask("PUT", "/upload/pub/uploaded", "word:upload")
            .expect(&[200, 201]);
        for (method, group) in [("DELETE", "safe"), ("DELETE", "desk"), ("PUT", "desk")] {
            let membership = format!("/groups/{group}/members/returner");
            admin.ask(method, &membership, "").expect(&[204]);
        }
    }

    /// Gives new files and folders the names that the witnesses have had. None of them may get these.
    pub fn fill_old_names(&self) {
        self.run(
            "mkdir archived service
            for file in archived/file service/file pub/deleted pub/saved pub/moved pub/trashed; do
                echo word:third-$file >draft
                mv draft $file
            done",
        );
        for name in ["alive", "uploaded"] {
            let upload = format!("/upload/pub/{name}");
            self.cluster
                .http(1)
                .ask("PUT", &upload, "word:third")
                .expect(&[200, 201]);
        }
        let guest = self.cluster.http(1).clone().without_token();
        for (label, witness) in &self.all {
            if let Witness::Link(path) = witness {
                assert!(!guest.get(path).text().contains("word:third"), "{label}");
            }
        }
    }

    fn collect(&self, slot: usize) -> BTreeMap<String, BTreeSet<String>> {
        let node = self.cluster.http(slot);
        let mut collected = BTreeMap::new();
        for (label, witness) in &self.all {
            let data = match witness {
                Witness::Sender(credential) => ask_for_everything(node, credential),
                Witness::Link(path) => node.clone().without_token().get(path).text(),
                Witness::Laptop(token) => {
                    let mount = token.mount(self.sandbox, "local-owner=1500:1500");
                    let data = shell(&format!(
                        "cd {}; setpriv --reuid 1500 --regid 1500 --clear-groups grep -rhs word: . .snapshots || true",
                        mount.directory().display()
                    ));
                    mount.unmount();
                    data
                }
            };
            let words = data.split("word:").skip(1).filter_map(|rest| rest.lines().next());
            collected.insert(label.clone(), words.map(String::from).collect());
        }
        collected
    }

    #[track_caller]
    pub fn assert_no_gain(&self, slot: usize) {
        let now = self.collect(slot);
        let mut gains = Vec::new();
        for (label, words) in &now {
            gains.extend(
                words
                    .difference(&self.before[label])
                    .map(|word| format!("{label}: {word}")),
            );
        }
        assert!(gains.is_empty(), "gained at node {slot}: {gains:#?}");
        for label in [
            "founder",
            "latecomer",
            "newcomer",
            "newcomer's key",
            "founder's laptop",
            "token of desk",
        ] {
            assert!(now[label].contains("desk/kept"), "{label} has lost its folder");
        }
    }
}

/// Returns the bodies of all versions of all files, also of those that the lists of versions offer.
fn ask_for_everything(node: &Http, credential: &Credential) -> String {
    let mut paths = BTreeSet::new();
    for path in FILES.into_iter().chain(LATER_PATHS) {
        let (top, below) = path.split_once('/').expect("a folder");
        paths.insert(path.to_string());
        paths.extend(SNAPSHOTS.map(|name| format!("{top}/.snapshots/{name}/{below}")));
    }
    for listed in ["desk?recursive=true", "desk/released"] {
        let reply = credential.ask(node, "GET", &format!("/versions/{listed}"), "");
        let offers: Value = reply.json();
        let lists = ["versions", "deleted"].map(|list| offers[list].as_array());
        paths.extend(
            lists
                .into_iter()
                .flatten()
                .flatten()
                .map(|offer| text(&offer["entry"], "path")),
        );
    }
    let mut data = String::new();
    for path in paths {
        let reply = credential.ask(node, "GET", &format!("/download/{path}"), "");
        assert!(reply.status < 500, "{path}: {}", reply.text());
        data += &format!("{}\n", reply.text());
    }
    if credential
        .ask(node, "PUT", "/upload/desk/fixed", "word:desk/fixed")
        .status
        < 300
    {
        data += "word:replaced desk/fixed\n";
    }
    data
}
