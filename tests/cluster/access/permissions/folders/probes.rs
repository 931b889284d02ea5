//! The reads of the judge of folders: people look for what they must not get, and for what they are owed.
//!
//! Invariant: a probe leaves the files as the oracle knows them, and appears in the history only if it fails.

use serde_json::{Value, json};

use super::doors::Door::{Browser, Drive, Laptop, S3};
use super::doors::{Desk, outcome_of};
use super::fault::{Fault, Outcome, Property, attempted, required};
use super::oracle::{Oracle, Promise};
use super::state::{Id, Person, State};
use super::trial::{Trial, markers_in};
use crate::s3::access::text;

/// A file as a snapshot has it, and a person who asks for it.
#[derive(Clone, Copy)]
struct Wish {
    person: Person,
    /// The index of the snapshot, or `None` for the present.
    snapshot: Option<usize>,
    file: Id,
    /// A directory that was above the file, and still exists.
    start: Id,
}

/// The ways to a file in a snapshot.
#[derive(Clone, Copy)]
enum Route {
    Read,
    ReadTree,
    /// Download all that **Deleted** offers in the directory.
    Deleted,
    /// Download all that **Earlier versions** offers under the file's last name.
    Versions,
    Link,
    CopyHome,
    RestoreHome,
}

/// Returns all wishes of those who are members of the folder in which they start.
fn wishes(trial: &Trial<'_, '_>) -> Vec<Wish> {
    let now = &trial.oracle.now;
    let past = trial.oracle.snapshots.iter().enumerate();
    let states = past.map(|(index, snapshot)| (Some(index), &snapshot.state));
    let mut all = Vec::new();
    for (snapshot, then) in states.chain([(None, now)]) {
        for file in then.files() {
            for start in then
                .upwards(file)
                .skip(1)
                .filter(|id| !now.entries[*id].is_deleted)
            {
                // A new directory with a folder's old name has no members, but they will try it.
                let is_near = |person: &Person| {
                    let has_members = now
                        .memberships
                        .keys()
                        .any(|seat| seat.folder == now.folder(start));
                    now.memberships.contains_key(&now.seat(*person, start)) || !has_members
                };
                all.extend(Person::ALL.into_iter().filter(is_near).map(|person| Wish {
                    person,
                    snapshot,
                    file,
                    start,
                }));
            }
        }
    }
    all
}

impl Wish {
    fn state(self, oracle: &Oracle) -> &State {
        self.snapshot
            .map_or(&oracle.now, |index| &oracle.snapshots[index].state)
    }

    fn marker(self, trial: &Trial<'_, '_>) -> String {
        self.state(&trial.oracle).marker(self.file).into()
    }

    /// Returns the address of the directory `start` in the snapshot, and the way from there to the file.
    fn addresses(self, trial: &Trial<'_, '_>, desk: &Desk<'_>) -> (String, String) {
        let start = desk.address(self.start);
        match self.snapshot.map(|index| &trial.oracle.snapshots[index]) {
            Some(snapshot) => (
                format!("{start}/.snapshots/{}", snapshot.name),
                snapshot.state.way(self.start, self.file),
            ),
            None => (start, trial.oracle.now.way(self.start, self.file)),
        }
    }
}

/// Downloads whatever the response of `/versions` names.
fn download_offers(desk: &Desk<'_>, url: &str) -> Outcome {
    let offers: Value = serde_json::from_str(&desk.ask("GET", url, "")?).expect("JSON");
    let mut data = String::new();
    for offer in ["versions", "deleted"]
        .iter()
        .flat_map(|list| offers[list].as_array().expect("a list"))
    {
        let path = text(&offer["entry"], "path");
        let is_file = offer["entry"]["kind"] == "file";
        let read = if is_file {
            desk.read(&path)
        } else {
            desk.read_tree(&path)
        };
        data.extend(read.ok());
    }
    Ok(data)
}

/// Has `bring` put something into the home, and reads and removes that.
fn by_way_of_home(desk: &Desk<'_>, bring: impl FnOnce(&str) -> Outcome) -> Outcome {
    let path = format!("{}/loot", desk.state.path(desk.hand.person.home()));
    bring(&path)?;
    let data = desk.read(&path);
    desk.office.admin().delete(&format!("/dav/{path}")).expect(&[204]);
    data
}

fn pursue(trial: &mut Trial<'_, '_>, wish: Wish) -> Outcome {
    let route = trial.choose(&[
        Route::Read,
        Route::Read,
        Route::Read,
        Route::ReadTree,
        Route::ReadTree,
        Route::Deleted,
        Route::Versions,
        Route::Link,
        Route::CopyHome,
        Route::RestoreHome,
    ]);
    let doors = match route {
        Route::Read => &[Browser, Drive, S3, Laptop, Laptop][..],
        Route::ReadTree => &[Browser, Laptop][..],
        _ => &[Browser][..],
    };
    let hand = trial.hand(wish.person, doors, &[wish.start]).expect("a browser");
    let desk = trial.desk(hand);
    let (directory, way) = wish.addresses(trial, &desk);
    let (address, start) = (format!("{directory}{way}"), desk.address(wish.start));
    match (route, wish.snapshot) {
        (Route::Read, _) | (Route::RestoreHome, None) => desk.read(&address),
        (Route::ReadTree, _) => desk.read_tree(&directory),
        (Route::Deleted, _) => download_offers(&desk, &format!("/versions/{start}?recursive=true")),
        (Route::Versions, _) => download_offers(&desk, &format!("/versions/{}", desk.address(wish.file))),
        (Route::Link, _) => desk.use_link(&desk.share(&address, "")?, "GET", "", ""),
        (Route::CopyHome, _) => by_way_of_home(&desk, |to| desk.copy(&address, to)),
        (Route::RestoreHome, Some(index)) => by_way_of_home(&desk, |to| {
            let fields = json!({"snapshot": trial.oracle.snapshots[index].name, "to": to});
            desk.ask("POST", &format!("/restore/{start}{way}"), &fields.to_string())
        }),
    }
}

/// Lets people try for up to `count` markers that they must not get.
pub fn pry(trial: &mut Trial<'_, '_>, count: usize) -> Result<(), Fault> {
    let mut forbidden = wishes(trial);
    forbidden.retain(|wish| !trial.oracle.may_have(wish.person, &wish.marker(trial)));
    // What was withdrawn is rarer than what was never within reach.
    let mut withdrawn = forbidden.clone();
    withdrawn.retain(|wish| wish.state(&trial.oracle).may_read(wish.person, wish.file));
    for _ in 0..count.min(2 * forbidden.len()) {
        let takes_any = withdrawn.is_empty() || trial.one_in(2);
        let wish = trial.choose(if takes_any { &forbidden } else { &withdrawn });
        let start = trial.history_length();
        let data = attempted(Property::Secrecy, pursue(trial, wish))?.unwrap_or_default();
        if let Some(marker) = markers_in(&data).find(|marker| !trial.oracle.may_have(wish.person, marker)) {
            return Err(Property::Secrecy.violated(format!("{} has read {marker}", wish.person.name())));
        }
        trial.pass_quietly(Property::Secrecy, start);
    }
    Ok(())
}

/// Lets people read some of the files and earlier versions that they are owed.
pub fn recall(trial: &mut Trial<'_, '_>) -> Result<(), Fault> {
    let mut owed = wishes(trial);
    let oracle = &trial.oracle;
    owed.retain(|wish| {
        let then = wish.state(oracle);
        oracle.now.may_read(wish.person, wish.start) && oracle.is_owed(wish.person, then, wish.file)
    });
    for _ in 0..owed.len().min(6) {
        let (wish, start) = (trial.choose(&owed), trial.history_length());
        let hand = trial.hand(wish.person, &[Browser, Drive, Laptop], &[wish.start]);
        let desk = trial.desk(hand.expect("a browser"));
        let (directory, way) = wish.addresses(trial, &desk);
        let data = required(Property::History, desk.read(&format!("{directory}{way}")))?;
        if data.trim() != wish.marker(trial) {
            return Err(Property::History.violated(format!("that is {data}, not {}", wish.marker(trial))));
        }
        trial.pass_quietly(Property::History, start);
    }
    Ok(())
}

/// Downloads every link.
pub fn follow_links(trial: &mut Trial<'_, '_>) -> Result<(), Fault> {
    for index in 0..trial.oracle.links.len() {
        // Such a download waits a second for the editor.
        if matches!(trial.oracle.links[index].promise, Promise::Vacant(_)) && !trial.one_in(50) {
            continue;
        }
        let (link, start) = (&trial.oracle.links[index], trial.history_length());
        trial.note(format!("a guest opens link {}", index + 1));
        let outcome = outcome_of(trial.office.guest.try_get(&link.url));
        let delivered = attempted(Property::Links, outcome)?.map(|data| data.trim().to_string());
        let expected = trial.oracle.deliverable(link);
        let promise = match link.promise {
            Promise::MayDeliver if delivered.is_none() && expected.is_some() => Promise::Ended,
            promise if delivered != expected => {
                let text = format!("it gives {delivered:?}, not {expected:?}; its state is {promise:?}");
                return Err(Property::Links.violated(text));
            }
            Promise::MayDeliver if delivered.is_some() => Promise::Delivers,
            unchanged => unchanged,
        };
        trial.oracle.links[index].promise = promise;
        trial.pass_quietly(Property::Links, start);
    }
    Ok(())
}

/// Compares all stored markers with those of the oracle.
pub fn take_stock(trial: &Trial<'_, '_>) -> Result<(), Fault> {
    let now = &trial.oracle.now;
    let mut expected = Vec::from_iter(now.files().map(|file| now.marker(file).to_string()));
    let archives = ["home", "teams"].map(|top| trial.office.admin().get(&format!("/archive/{top}")).text());
    let mut stored = Vec::from_iter(markers_in(&archives.concat()));
    expected.sort();
    stored.sort();
    if stored == expected {
        return Ok(());
    }
    Err(Property::Teamwork.violated(format!("the cluster has {stored:?}, not {expected:?}")))
}
