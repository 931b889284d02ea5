//! The cluster of the judge of folders, with its people, their credentials and their laptops.
//!
//! Passwords and the laptops of those who never leave are made once, because they cost more than a seed.

use std::collections::BTreeMap;
use std::path::PathBuf;

use quorumfs_tests::environment::binary;
use quorumfs_tests::http::Http;
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::s3::S3;
use quorumfs_tests::{Cluster, Mount, Sandbox};
use serde_json::{Value, json};

use super::fault::{Failure, Outcome};
use super::state::{BLUE, FIXTURES, Id, Membership, Person, RED, RED_PART, Seat, State, TEAMS, label};
use crate::access::logins::{Credential, add_user};
use crate::s3::access::{create_token, keys_of, text};

/// The user ID and group ID that everybody has on the own laptop.
pub const LOCAL_ID: u32 = 1500;

pub struct Account {
    pub cookie: Credential,
    pub password: Credential,
    pub s3: S3,
}

pub struct Office<'a> {
    sandbox: &'a Sandbox,
    cluster: &'a Cluster<'a>,
    pub guest: Http,
    pub accounts: BTreeMap<Person, Account>,
    /// A bucket must keep its name for as long as its membership lasts.
    pub buckets: BTreeMap<Seat, String>,
    pub mounts: BTreeMap<Seat, Mount>,
}

/// Whether laptops ever mount `directory`. The other fixtures thereby remain without a quota boundary.
pub fn is_for_laptops(directory: Id) -> bool {
    [Person::Anna.home(), Person::Ben.home(), RED, BLUE, RED_PART].contains(&directory)
}

impl<'a> Office<'a> {
    pub fn open(sandbox: &'a Sandbox, cluster: &'a Cluster<'a>) -> Office<'a> {
        let (admin, state) = (cluster.http(1), State::initial());
        let mut office = Office {
            sandbox,
            cluster,
            guest: admin.clone().without_token(),
            accounts: BTreeMap::new(),
            buckets: BTreeMap::new(),
            mounts: BTreeMap::new(),
        };
        for team in TEAMS {
            let group = json!({"name": label(team), "directory": state.path(team)});
            admin.post("/groups", group.to_string()).expect(&[201]);
        }
        for person in Person::ALL {
            office.add_person(&state, person);
        }
        for part in RED_PART..FIXTURES {
            let cookie = &office.accounts[&Person::Anna].cookie;
            cookie
                .ask(admin, "MKCOL", &format!("/dav/{}", state.path(part)), "")
                .expect(&[201]);
        }
        // The first mount token changes a directory permanently, so a seed would depend on those before it.
        let first =
            json!({"name": "first", "scope": "read", "mount": true, "directory": state.path(RED_PART)});
        create_token(admin, first);
        for (seat, membership) in &state.memberships {
            office.buckets.insert(*seat, label(seat.folder).into());
            if is_for_laptops(membership.directory) && !Person::VISITORS.contains(&seat.person) {
                office.mount(&state, *seat);
            }
        }
        office
    }

    fn add_person(&mut self, state: &State, person: Person) {
        let (name, password) = (person.name(), format!("word of {}", person.name()));
        let teams = TEAMS.into_iter().filter(|team| state.may_read(person, *team));
        let fields = json!({"name": name, "groups": Vec::from_iter(teams.map(label))});
        let cookie = add_user(self.admin(), &fields, &password);
        let key = json!({"name": "key", "scope": "write", "s3": true}).to_string();
        let key: Value = cookie
            .ask(self.admin(), "POST", "/tokens", &key)
            .expect(&[201])
            .json();
        let account = Account {
            cookie,
            password: Credential::password(name, &password),
            s3: self.cluster.s3(1).with_keys(keys_of(&key)),
        };
        self.accounts.insert(person, account);
        self.sandbox.make_directory(person.name());
    }

    pub fn admin(&self) -> &Http {
        self.cluster.http(1)
    }

    /// Returns the directory that stands for the laptop of `person`. Its mounts are named by their [`label`].
    pub fn laptop(&self, person: Person) -> PathBuf {
        self.sandbox.path(person.name())
    }

    /// Mounts what `seat` reaches with the options that `quorumfs join` would give it.
    pub fn mount(&mut self, state: &State, seat: Seat) {
        let membership = state.memberships[&seat];
        let request = |scope: &str| {
            let directory = state.path(membership.directory);
            let user = seat.person.name();
            let fields = json!({"name": "laptop", "mount": true, "scope": scope, "user": user, "directory": directory});
            self.admin().post("/tokens", fields.to_string())
        };
        // A reader must not get a laptop that writes, even if the administrator asks for one.
        let mut reply = request("write");
        if reply.status != 201 && !membership.may_write {
            reply = request("read");
        }
        let token = MountToken::of(self.sandbox, &reply.expect(&[201]).json());
        let point = format!("{}/{}", seat.person.name(), label(seat.folder));
        let options = MountOptions {
            options: Some(format!(
                "token-file={},local-owner={LOCAL_ID}:{LOCAL_ID}",
                token.file.display()
            )),
            directory: Some(self.sandbox.make_directory(point)),
            ..MountOptions::by_default()
        };
        self.mounts
            .insert(seat, Mount::start(self.sandbox, "token", options));
    }

    /// A mount that was killed would keep its leases for many seconds.
    fn unmount(&mut self, seat: Seat) {
        if let Some(mount) = self.mounts.remove(&seat) {
            mount.unmount();
        }
    }

    /// Begins a membership, or changes its terms. Returns the name of its bucket.
    pub fn join(&mut self, state: &State, seat: Seat, terms: Membership) -> Outcome {
        self.unmount(seat);
        let mut command = std::process::Command::new(binary("quorumfs"));
        command
            .env("QUORUMFS_NODE", self.admin().address())
            .env(
                "QUORUMFS_TOKEN_FILE",
                self.cluster.data_directory(1).join("admin-token"),
            )
            .args(["group", "join", label(seat.folder), seat.person.name()])
            .args((!terms.may_write).then_some("--read"));
        if terms.directory != seat.folder {
            command.arg("--only").arg(state.path(terms.directory));
        }
        let output = command.output().expect("run quorumfs");
        if !output.status.success() {
            return Err(Failure::Refused(String::from_utf8_lossy(&output.stderr).into()));
        }
        self.buckets.remove(&seat);
        let mut names = self.accounts[&seat.person].s3.get("/").elements("Name");
        let mut others = self
            .buckets
            .iter()
            .filter(|(other, _)| other.person == seat.person);
        let keeps_others = others.all(|(_, bucket)| {
            let position = names.iter().position(|name| name == bucket);
            position.map(|position| names.remove(position)).is_some()
        });
        match &names[..] {
            [name] if keeps_others => {
                self.buckets.insert(seat, name.clone());
                Ok(name.clone())
            }
            _ => Err(Failure::Broken(format!(
                "the new buckets are {names:?}, and the earlier ones were {:?}",
                self.buckets
            ))),
        }
    }

    pub fn leave(&mut self, seat: Seat) {
        self.unmount(seat);
        self.buckets.remove(&seat);
        let path = format!("/groups/{}/members/{}", label(seat.folder), seat.person.name());
        self.admin().delete(&path).expect(&[204]);
    }

    pub fn rename(&self, from: &str, to: &str) {
        let destination = format!("/dav/{to}");
        self.admin()
            .ask_with(
                "MOVE",
                &format!("/dav/{from}"),
                &[("destination", &destination)],
                "",
            )
            .expect(&[201]);
    }

    /// Undoes a seed that has ended in `state`. After a failure, only the fixtures are sure to be as it says.
    pub fn tidy(&mut self, state: &State) {
        let initial = State::initial();
        for seat in state.memberships.keys() {
            if !initial.memberships.contains_key(seat) {
                self.leave(*seat);
            }
        }
        let fixtures = Vec::from_iter((0..FIXTURES).map(|fixture| state.path(fixture)));
        for directory in fixtures.iter().map(String::as_str).chain(["home", "teams"]) {
            let listed: Vec<Value> = self.admin().get(&format!("/files?dir={directory}")).json();
            for path in listed.iter().map(|entry| text(entry, "path")) {
                if !fixtures.contains(&path) {
                    self.admin().delete(&format!("/dav/{path}")).expect(&[204]);
                }
            }
        }
        let mut state = state.clone();
        for fixture in 0..FIXTURES {
            let renamed = state.path(fixture);
            state.entries[fixture] = initial.entries[fixture].clone();
            if renamed != state.path(fixture) {
                self.rename(&renamed, &state.path(fixture));
            }
        }
    }
}
