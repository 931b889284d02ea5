//! The people and machines of a run, and the interfaces through which they reach the cluster.

use std::collections::BTreeMap;
use std::path::Path;

use quorumfs_fs::{Author, Durability, as_author};
use quorumfs_proto::{FsError, MountId, SessionClient};
use quorumfs_runtime::mount_string::MountString;
use quorumfs_sim::files::{self, File, Outcome};
use quorumfs_tests::http::Reply;
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::{Cluster, Sandbox};
use serde_json::{Value, json};

use super::tree::{Edit, FOLDERS, Listing, Seen, filler, folder_of};
use crate::mount::Mount;

/// The team folders, with the IDs of their groups.
pub const TEAMS: [(&str, u32); 2] = [("office", 4001), ("lab", 4002)];

pub struct User {
    pub name: &'static str,
    pub uid: u32,
    /// The teams at the start.
    pub teams: &'static [&'static str],
    pub token: &'static str,
}

pub static USERS: [User; 3] = [
    User {
        name: "anna",
        uid: 3001,
        teams: &["office"],
        token: "anna-web",
    },
    User {
        name: "ben",
        uid: 3002,
        teams: &["office", "lab"],
        token: "ben-web",
    },
    User {
        name: "cara",
        uid: 3003,
        teams: &["lab"],
        token: "cara-web",
    },
];

pub struct Actor {
    pub label: &'static str,
    pub user: Option<&'static str>,
    pub token: &'static str,
    /// The host name and the caller's user ID of a mount. The others use HTTP.
    pub mount: Option<(&'static str, u32)>,
    pub folders: &'static [&'static str],
}

pub static ACTORS: [Actor; 8] = [
    Actor {
        label: "script",
        user: None,
        token: "script",
        mount: None,
        folders: &FOLDERS,
    },
    Actor {
        label: "nas",
        user: None,
        token: "server",
        mount: Some(("nas", 0)),
        folders: &FOLDERS,
    },
    Actor {
        label: "anna",
        user: Some("anna"),
        token: "anna-web",
        mount: None,
        folders: &["office"],
    },
    Actor {
        label: "ben",
        user: Some("ben"),
        token: "ben-web",
        mount: None,
        folders: &["office", "lab"],
    },
    Actor {
        label: "laptop",
        user: Some("ben"),
        token: "ben-lab",
        mount: Some(("laptop", 1000)),
        folders: &["lab"],
    },
    Actor {
        label: "desk-1/1001",
        user: None,
        token: "desks",
        mount: Some(("desk-1", 1001)),
        folders: &FOLDERS,
    },
    Actor {
        label: "desk-1/1002",
        user: None,
        token: "desks",
        mount: Some(("desk-1", 1002)),
        folders: &FOLDERS,
    },
    Actor {
        label: "desk-2",
        user: None,
        token: "desks",
        mount: Some(("desk-2", 1003)),
        folders: &FOLDERS,
    },
];
/// An API token with the scope `admin`, which removes a tree in one step.
pub const SCRIPT: usize = 0;
/// A mount that defers nothing, and has a token of its own.
pub const NAS: usize = 1;

/// The values of `by`, with the actors that they select.
pub const SELECTORS: [(&str, &[usize]); 8] = [
    ("token:script", &[0]),
    ("machine:nas", &[1]),
    ("user:anna", &[2]),
    ("ben", &[3, 4]),
    ("machine:laptop", &[4]),
    ("uid:1001", &[5]),
    ("desk-1", &[5, 6]),
    ("token:desks", &[5, 6, 7]),
];

impl Actor {
    /// Whether the token of this actor is the one in `shown`, which an administrator has got.
    pub fn has_credential(&self, shown: &Value) -> bool {
        shown["credential"] == self.token
    }

    pub fn is_shown_as(&self, shown: &Value) -> bool {
        let has_origin = match self.mount {
            Some((host, uid)) => {
                shown["through"] == "mount" && shown["machine"] == host && shown["uid"] == uid
            }
            None => shown["through"] == "rest" || shown["through"] == "webdav",
        };
        has_origin
            && self.has_credential(shown)
            && shown["user"].as_str() == self.user
            && shown["name"] == self.user.unwrap_or(self.token)
    }
}

pub fn text<'a>(value: &'a Value, field: &str) -> &'a str {
    let found = value[field].as_str();
    found.unwrap_or_else(|| panic!("no text {field:?} in {value}"))
}

pub fn list<'a>(value: &'a Value, field: &str) -> &'a [Value] {
    let found = value[field].as_array();
    found.unwrap_or_else(|| panic!("no list {field:?} in {value}"))
}

/// Why an edit was not acknowledged.
#[derive(Debug)]
pub struct Failure {
    /// Whether it is what permissions or the boundary of a mount token may cause without any fault.
    pub is_refusal: bool,
    pub message: String,
}

pub struct Cast<'a> {
    pub cluster: &'a Cluster<'a>,
    /// The API tokens, by name.
    tokens: BTreeMap<&'static str, String>,
    /// The mounts, by host name.
    mounts: BTreeMap<&'static str, Mount>,
}

impl<'a> Cast<'a> {
    pub fn gather(sandbox: &Sandbox, cluster: &'a Cluster<'a>) -> Cast<'a> {
        let admin = cluster.http(cluster.leader());
        let create = |path: &str, fields: Value| -> Value {
            admin.post(path, fields.to_string()).expect(&[201]).json()
        };
        admin.ask("MKCOL", "/dav/vault", "").expect(&[201]);
        for (team, gid) in TEAMS {
            create("/groups", json!({"name": team, "gid": gid, "directory": team}));
        }
        let mut tokens = BTreeMap::new();
        for user in &USERS {
            create(
                "/users",
                json!({"name": user.name, "uid": user.uid, "groups": user.teams}),
            );
            let created = create(
                "/tokens",
                json!({"name": user.token, "scope": "write", "user": user.name}),
            );
            tokens.insert(user.token, text(&created, "token").to_owned());
        }
        let created = create("/tokens", json!({"name": "script", "scope": "admin"}));
        tokens.insert("script", text(&created, "token").to_owned());

        let token = |fields: Value| MountToken::create(sandbox, cluster, fields);
        let server = token(json!({"name": "server", "scope": "write"}));
        let desks = token(json!({"name": "desks", "scope": "write"}));
        let laptop = token(json!({"name": "ben-lab", "scope": "write", "user": "ben", "directory": "lab"}));
        let machines = [
            ("nas", &server, Durability::Close),
            ("desk-1", &desks, Durability::Fsync),
            ("desk-2", &desks, Durability::Close),
            ("laptop", &laptop, Durability::Fsync),
        ];
        let mut mounts = BTreeMap::new();
        for (number, (host, token, durability)) in (1..).zip(machines) {
            let string = MountString::read(&token.file).expect("a mount string");
            let token = quorumfs_client::MountToken::new(&string.token);
            let client = SessionClient::mount(MountId(number), None, host, Path::new("/mnt"));
            let mounting = files::Mount::described_as(string.addresses, token, durability, client);
            mounts.insert(host, Mount::start(mounting));
        }
        Cast {
            cluster,
            tokens,
            mounts,
        }
    }

    /// Sends a request with the API token of this name.
    fn send(
        &self,
        token: &str,
        slot: usize,
        method: &str,
        path: &str,
        to: Option<&str>,
        body: &[u8],
    ) -> Result<Reply, String> {
        let http = self.cluster.http(slot).clone().without_token();
        let bearer = format!("Bearer {}", self.tokens[token]);
        let destination = to.map(|to| format!("http://{}/dav/{to}", http.address()));
        let mut headers = vec![("authorization", bearer.as_str())];
        headers.extend(destination.as_deref().map(|url| ("destination", url)));
        http.try_ask(method, path, &headers, body)
    }

    /// Sends a GET request as `user`, or else as the node's administrator.
    pub fn get(&self, user: Option<&User>, slot: usize, path: &str) -> Reply {
        match user {
            Some(user) => self
                .send(user.token, slot, "GET", path, None, &[])
                .expect("the node answers"),
            None => self.cluster.http(slot).get(path),
        }
    }

    pub fn listing(&self, slot: usize) -> Listing {
        let entries: Vec<Value> = self.get(None, slot, "/files?kind=all").expect(&[200]).json();
        let entry = |entry: &Value| {
            let number = |field: &str| entry[field].as_u64().expect("a number");
            let seen = Seen {
                inode: number("inode"),
                size: (entry["kind"] != "directory").then(|| number("size")),
                mode: u16::from_str_radix(text(entry, "mode"), 8).expect("an octal mode"),
                uid: number("uid") as u32,
                gid: number("gid") as u32,
            };
            (text(entry, "path").to_owned(), seen)
        };
        let all = entries.iter().map(entry);
        all.filter(|(path, _)| folder_of(path) != "home").collect()
    }

    /// Makes one edit. A request goes to the node in `slot`.
    pub fn make(&self, actor: &Actor, slot: usize, edit: &Edit) -> Result<(), Failure> {
        let Some((host, uid)) = actor.mount else {
            return self.request(actor, slot, edit);
        };
        let mount = &self.mounts[host];
        let root = if actor.user.is_some() {
            actor.folders[0]
        } else {
            ""
        };
        let calls = Box::pin(edit_on_mount(&mount.files, root, edit));
        mount
            .run(as_author(Author::Uid(uid), calls))
            .map_err(|error| Failure {
                is_refusal: matches!(error, FsError::CrossesQuota | FsError::NotPermitted),
                message: format!("{error:?}"),
            })
    }

    /// Waits until what `actor` has deferred is in the log.
    pub fn commit(&self, actor: &Actor) {
        if let Some((host, _)) = actor.mount {
            let mount = &self.mounts[host];
            mount.run(mount.files.fs.commit_all()).expect("a mount commits");
        }
    }

    fn request(&self, actor: &Actor, slot: usize, edit: &Edit) -> Result<(), Failure> {
        let (method, route, path, to) = match edit {
            Edit::Put(path, _) => ("PUT", "upload", path, None),
            Edit::Mkdir(path) => ("MKCOL", "dav", path, None),
            Edit::Rename(from, to) => ("MOVE", "dav", from, Some(to.as_str())),
            Edit::Remove(path) if actor.user.is_some() => ("DELETE", "upload", path, None),
            Edit::Remove(path) => ("DELETE", "dav", path, None),
            _ => panic!("HTTP cannot make {edit:?}"),
        };
        let body = content(edit.size().unwrap_or(0));
        match self.send(actor.token, slot, method, &format!("/{route}/{path}"), to, &body) {
            Ok(reply) if matches!(reply.status, 201 | 204) => Ok(()),
            Ok(reply) => Err(Failure {
                is_refusal: actor.user.is_some() && matches!(reply.status, 403 | 404),
                message: format!("{} {}", reply.status, reply.text()),
            }),
            Err(message) => Err(Failure {
                is_refusal: false,
                message,
            }),
        }
    }
}

fn content(size: u64) -> Vec<u8> {
    vec![filler(size); size as usize]
}

async fn edit_on_mount(mount: &files::Mount, root: &str, edit: &Edit) -> Outcome {
    let local = |path: &str| format!("/{}", path[root.len()..].trim_start_matches('/'));
    match edit {
        Edit::Mkdir(path) => mount.mkdir(&local(path)).await,
        Edit::Put(path, size) | Edit::Write(path, size) => {
            let creates = if matches!(edit, Edit::Put(..)) {
                libc::O_EXCL
            } else {
                0
            };
            let write = async |file: &File<'_>| file.write_at(0, content(*size).into()).await;
            mount
                .with_file(&local(path), libc::O_WRONLY | creates, write)
                .await
        }
        Edit::Truncate(path, size) => {
            let truncate = async |file: &File<'_>| file.truncate(*size).await;
            mount.with_file(&local(path), libc::O_WRONLY, truncate).await
        }
        Edit::Chmod(path, mode) => mount.chmod(&local(path), *mode).await,
        Edit::Link(from, to) => {
            let inode = mount.stat(&local(from), |all| all.inode).await?;
            mount.link(inode, &local(to)).await
        }
        Edit::Rename(from, to) => mount.rename(&local(from), &local(to)).await,
        Edit::Remove(path) => mount.remove(&local(path)).await,
    }
}
