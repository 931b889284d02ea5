//! The random changes of the judge of folders. Each is one that the oracle permits, so it must succeed.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, chown};
use std::path::Path;
use std::time::{Duration, Instant};

use super::doors::Door::{Browser, Drive, Laptop, S3, UploadLink};
use super::doors::{Door, Habit, Hand};
use super::fault::{Fault, Outcome, Property, attempted, required};
use super::office::{LOCAL_ID, is_for_laptops};
use super::oracle::{Client, Link, Promise, Snapshot};
use super::state::Person::{Anna, Ben, Carl, Dora};
use super::state::{
    BLUE, BLUE_PART, Content, Entry, FIXTURES, GREEN, Id, Membership, Person, Place, RED, RED_PART, Seat,
    State, label,
};
use super::trial::{Trial, markers_in};
use crate::s3::access::text;

/// There are few, so that one is often used again.
const NAMES: [&str; 4] = ["a", "b", "c", "d"];
/// A laptop is listed twice, because it has the most ways to go wrong.
const FILE_DOORS: [Door; 5] = [Browser, Drive, S3, Laptop, Laptop];
const TREE_DOORS: [Door; 4] = [Browser, Drive, Laptop, Laptop];
/// A link waits five seconds for an editor. A busy machine can make a save take longer.
const SAVE_TIME_SURE: Duration = Duration::from_secs(4);

/// The result of a change, or `None` if its person has had nothing to make it with.
type Attempt = Option<Result<(), Fault>>;
type Change = fn(&mut Trial<'_, '_>, Person) -> Attempt;

/// The changes, with their weights.
const CHANGES: [(Change, usize); 14] = [
    (create, 4),
    (make_directory, 2),
    (import, 2),
    (overwrite, 3),
    (save, 3),
    (rename, 7),
    (copy, 2),
    (remove, 3),
    (close_or_open, 3),
    (share, 3),
    (trespass, 2),
    (take_snapshot, 3),
    (join_or_leave, 3),
    (rename_fixture, 1),
];

pub fn step(trial: &mut Trial<'_, '_>) -> Result<(), Fault> {
    let changes = CHANGES.iter().flat_map(|(change, weight)| vec![*change; *weight]);
    let changes = Vec::from_iter(changes);
    loop {
        let change = trial.choose(&changes);
        for _ in 0..3 {
            let person = trial.choose(&[Anna, Anna, Ben, Ben, Carl, Dora]);
            if let Some(result) = change(trial, person) {
                trial.oracle.end_step();
                trial.pass(Property::Teamwork);
                return result;
            }
        }
    }
}

fn done(outcome: Outcome) -> Result<(), Fault> {
    required(Property::Teamwork, outcome).map(drop)
}

/// Requires that the step whose lines begin at `start` was refused.
fn refused(
    trial: &mut Trial<'_, '_>,
    property: Property,
    outcome: Outcome,
    start: usize,
) -> Result<(), Fault> {
    if attempted(property, outcome)?.is_some() {
        return Err(property.violated("the last step should have been refused"));
    }
    trial.pass_quietly(property, start);
    Ok(())
}

/// Picks an entry that `is_fit`. It prefers those with a link, and those that a snapshot has.
fn pick_entry(trial: &mut Trial<'_, '_>, is_fit: impl Fn(&State, Id) -> bool) -> Option<Id> {
    let oracle = &trial.oracle;
    let in_snapshots = oracle.snapshots.last().map_or(0, |last| last.state.entries.len());
    let mut fit = Vec::new();
    for id in oracle.now.live().filter(|id| is_fit(&oracle.now, *id)) {
        let has_link = oracle
            .links
            .iter()
            .any(|link| link.place == oracle.now.entries[id].place);
        fit.extend(vec![
            id;
            1 + 2 * usize::from(has_link) + usize::from(id < in_snapshots)
        ]);
    }
    trial.pick(&fit)
}

fn pick_changeable_file(trial: &mut Trial<'_, '_>, person: Person) -> Option<Id> {
    pick_entry(trial, |now, id| {
        now.entries[id].is_file() && now.may_change(person, id)
    })
}

/// Picks a place in which `person` may put something, if it is free. It prefers the names of links.
fn pick_place(trial: &mut Trial<'_, '_>, person: Person) -> Option<Place> {
    let now = &trial.oracle.now;
    let mut places = Vec::new();
    for id in now
        .live()
        .filter(|id| !now.entries[*id].is_file() && now.may_change(person, *id))
    {
        // The fixtures are many, and the team with the most laptops is the most interesting.
        let weight = 1 + usize::from(id >= FIXTURES) + usize::from(now.folder(id) == RED);
        for _ in 0..weight {
            places.extend(NAMES.map(|name| Place::new(id, name)));
        }
    }
    let mut of_links = Vec::from_iter(trial.oracle.links.iter().map(|link| link.place.clone()));
    of_links.retain(|place| places.contains(place));
    if !of_links.is_empty() && trial.one_in(3) {
        return trial.pick(&of_links);
    }
    trial.pick(&places)
}

fn pick_free_place(trial: &mut Trial<'_, '_>, person: Person) -> Option<Place> {
    pick_place(trial, person).filter(|place| trial.oracle.now.at(place).is_none())
}

/// Picks a door for a new entry in `place`. Returns it, and whether the entry will be private.
///
/// A umask has no effect in a team's folder. That may also hold for a directory that was brought home from
/// one, so below the top of a home only the usual umask is used.
fn creating_hand(
    trial: &mut Trial<'_, '_>,
    person: Person,
    doors: &[Door],
    place: &Place,
) -> Option<(Hand, bool)> {
    let directory = place.directory?;
    let mut hand = trial.hand(person, doors, &[directory])?;
    let is_at_home = trial.oracle.now.folder(directory) == person.home();
    if is_at_home && directory != person.home() {
        hand.umask = 0o022;
    }
    Some((hand, is_at_home && hand.door == Laptop && hand.umask == 0o077))
}

fn create(trial: &mut Trial<'_, '_>, person: Person) -> Attempt {
    let place = pick_free_place(trial, person)?;
    let doors = [Browser, Drive, S3, UploadLink, Laptop, Laptop];
    let (hand, is_private) = creating_hand(trial, person, &doors, &place)?;
    let marker = trial.new_marker();
    let outcome = trial.desk(hand).write(&place, &marker);
    let content = Content {
        is_private,
        ..Content::file(&marker)
    };
    trial
        .oracle
        .add(Entry::new(place, content, Some(person)), hand.client());
    Some(done(outcome))
}

fn make_directory(trial: &mut Trial<'_, '_>, person: Person) -> Attempt {
    let place = pick_free_place(trial, person)?;
    let (hand, is_private) = creating_hand(trial, person, &FILE_DOORS, &place)?;
    let outcome = trial.desk(hand).make_directory(&place);
    let content = Content {
        is_private,
        ..Content::default()
    };
    trial
        .oracle
        .add(Entry::new(place, content, Some(person)), hand.client());
    Some(done(outcome))
}

/// Makes a file, or without a marker a directory, on a laptop's own disk.
fn make_local(trial: &mut Trial<'_, '_>, path: &Path, marker: Option<String>) -> Content {
    let mode: u32 = if let Some(marker) = &marker {
        fs::write(path, marker).expect("write a local file");
        trial.choose(&[0o644, 0o644, 0o640, 0o600, 0o444, 0o755, 0o2664])
    } else {
        fs::create_dir(path).expect("make a local directory");
        trial.choose(&[0o755, 0o755, 0o775, 0o700])
    };
    chown(path, Some(LOCAL_ID), Some(LOCAL_ID)).expect("chown");
    fs::set_permissions(path, fs::Permissions::from_mode(mode)).expect("chmod");
    let name = path.file_name().unwrap_or_default().display();
    let data = marker.as_deref().unwrap_or("a directory");
    trial.note(format!("  the local '{name}' is {data} with the mode {mode:o}"));
    Content {
        marker,
        is_private: mode & 0o044 == 0,
        is_read_only: mode & 0o200 == 0,
    }
}

/// Copies a file or a small tree from the disk of a laptop.
fn import(trial: &mut Trial<'_, '_>, person: Person) -> Attempt {
    let place = pick_free_place(trial, person)?;
    let hand = trial.hand(person, &[Laptop], &[place.directory?])?;
    let is_at_home = trial.oracle.now.folder(place.directory?) == person.home();
    let source = trial.office.laptop(person).join("work");
    let marker = trial.one_in(3).then(|| trial.new_marker());
    let names = if marker.is_some() { &[][..] } else { &NAMES[..2] };
    let content = make_local(trial, &source, marker);
    let top = trial
        .oracle
        .add(Entry::new(place.clone(), content, Some(person)), hand.client());
    for name in names {
        let marker = trial.new_marker();
        let content = make_local(trial, &source.join(name), Some(marker));
        trial.oracle.add(
            Entry::new(Place::new(top, name), content, Some(person)),
            hand.client(),
        );
    }
    let options = if is_at_home || trial.one_in(2) { "-a" } else { "-r" };
    let desk = trial.desk(hand);
    let outcome = desk.run(&format!("cp {options} work {}", desk.address_of(&place)));
    let removed = fs::remove_dir_all(&source).or_else(|_| fs::remove_file(&source));
    removed.expect("remove the local files");
    Some(done(outcome))
}

fn overwrite_file(trial: &mut Trial<'_, '_>, person: Person, file: Id) -> Attempt {
    let hand = trial.hand(person, &FILE_DOORS, &[file])?;
    let marker = trial.new_marker();
    let outcome = trial
        .desk(hand)
        .write(&trial.oracle.now.entries[file].place, &marker);
    trial.oracle.now.entries[file].content.marker = Some(marker);
    Some(done(outcome))
}

fn overwrite(trial: &mut Trial<'_, '_>, person: Person) -> Attempt {
    let file = pick_changeable_file(trial, person)?;
    overwrite_file(trial, person, file)
}

fn save(trial: &mut Trial<'_, '_>, person: Person) -> Attempt {
    let file = pick_changeable_file(trial, person)?;
    let Entry { place, content, .. } = trial.oracle.now.entries[file].clone();
    let (hand, creates_private) = creating_hand(trial, person, &[Drive, Laptop, Laptop, Laptop], &place)?;
    let habit = match hand.door {
        Laptop => trial.choose(&[Habit::Vim, Habit::Sed, Habit::SedWithoutBackup, Habit::Word]),
        _ => Habit::Word,
    };
    let marker = trial.new_marker();
    let began = Instant::now();
    let outcome = trial.desk(hand).save(&place, habit, &marker);
    if began.elapsed() > SAVE_TIME_SURE {
        trial.oracle.links_at(&place).for_each(Link::doubt);
    }
    let new = Content {
        is_private: if habit == Habit::Word {
            creates_private
        } else {
            content.is_private
        },
        ..Content::file(&marker)
    };
    let backup = (habit == Habit::Sed).then(|| place.beside(format!("{}.bak", place.name)));
    trial
        .oracle
        .save(file, Entry::new(place, new, Some(person)), backup, hand.client());
    Some(done(outcome))
}

fn rename(trial: &mut Trial<'_, '_>, person: Person) -> Attempt {
    let id = pick_entry(trial, |now, id| now.may_take(person, id))?;
    let to = if trial.one_in(4) {
        let name = trial.choose(&NAMES);
        trial.oracle.now.entries[id].place.beside(name.into())
    } else {
        pick_place(trial, person)?
    };
    let directory = to.directory?;
    let hand = trial.hand(person, &TREE_DOORS, &[id, directory])?;
    let now = &trial.oracle.now;
    let may_replace = |other: Id| {
        // Where `mv` has to copy, it deletes the other file first.
        let is_rename = hand.door != Laptop || now.area(id) == now.area(other);
        let are_files = now.entries[id].is_file() && now.entries[other].is_file();
        other != id && are_files && is_rename && now.may_change(person, other)
    };
    if now.is_within(directory, id) || !now.at(&to).is_none_or(may_replace) {
        return None;
    }
    let desk = trial.desk(hand);
    let (source, target) = (desk.address(id), desk.address_of(&to));
    // If `mv` has copied and deleted, that counts as a deletion. Only in a part of a folder is that in doubt.
    let may_copy = hand.door == Laptop && now.area(id) != now.area(directory);
    let inode = |address: &str| {
        let path = trial.office.laptop(person).join(address);
        may_copy.then(|| path.metadata().ok().map(|found| found.ino()))
    };
    let before = inode(&source);
    let outcome = desk.rename(&source, &target);
    if inode(&target) == before {
        trial.oracle.rename(id, to, person, hand.client());
    } else {
        trial.oracle.move_by_copying(id, &to, person, hand.client());
    }
    Some(done(outcome))
}

fn copy(trial: &mut Trial<'_, '_>, person: Person) -> Attempt {
    let id = pick_entry(trial, |now, id| now.may_copy(person, id))?;
    let to = pick_free_place(trial, person)?;
    if trial.oracle.now.is_within(to.directory?, id) {
        return None;
    }
    let hand = trial.hand(person, &TREE_DOORS, &[id, to.directory?])?;
    let desk = trial.desk(hand);
    let outcome = desk.copy(&desk.address(id), &desk.address_of(&to));
    trial.oracle.copy(id, to, person, hand.client());
    Some(done(outcome))
}

fn remove(trial: &mut Trial<'_, '_>, person: Person) -> Attempt {
    let id = pick_entry(trial, |now, id| now.may_take(person, id))?;
    let is_file = trial.oracle.now.entries[id].is_file();
    let doors = if is_file { &FILE_DOORS[..] } else { &TREE_DOORS[..] };
    let hand = trial.hand(person, doors, &[id])?;
    let outcome = trial.desk(hand).remove(id);
    trial.oracle.remove(id);
    Some(done(outcome))
}

fn close_or_open(trial: &mut Trial<'_, '_>, person: Person) -> Attempt {
    let id = pick_entry(trial, |now, id| {
        now.entries[id].owner == Some(person) && now.may_write(person, id)
    })?;
    let hand = trial.hand(person, &TREE_DOORS, &[id])?;
    let entry = &mut trial.oracle.now.entries[id];
    entry.content.is_private = !entry.content.is_private;
    entry.disturbed = trial.oracle.step;
    let open = match (entry.is_file(), entry.content.is_read_only) {
        (false, _) => 0o755,
        (true, false) => 0o644,
        (true, true) => 0o444,
    };
    let mode = if entry.content.is_private {
        open & 0o700
    } else {
        open
    };
    Some(done(trial.desk(hand).set_mode(id, mode)))
}

fn share(trial: &mut Trial<'_, '_>, person: Person) -> Attempt {
    let file = pick_entry(trial, |now, id| {
        now.entries[id].is_file() && now.may_read(person, id)
    })?;
    let hand = trial.hand(person, &[Browser], &[file])?;
    let link = match trial.desk(hand).share(&trial.oracle.now.path(file), "") {
        Ok(link) => link,
        Err(failure) => return Some(required(Property::Links, Err(failure)).map(drop)),
    };
    trial.link_ids.push(text(&link, "id"));
    trial.oracle.links.push(Link {
        url: text(&link, "path"),
        creator: person,
        place: trial.oracle.now.entries[file].place.clone(),
        promise: Promise::Delivers,
    });
    trial.note(format!("  that is link {}", trial.oracle.links.len()));
    Some(Ok(()))
}

/// Tries to replace a file, or to add one, where `person` may not.
fn trespass(trial: &mut Trial<'_, '_>, person: Person) -> Attempt {
    let is_near = |now: &State, id| now.memberships.contains_key(&now.seat(person, id));
    let near = pick_entry(trial, |now, id| !now.may_write(person, id) && is_near(now, id));
    let id = near.or_else(|| pick_entry(trial, |now, id| !now.may_write(person, id)))?;
    let entry = &trial.oracle.now.entries[id];
    let (place, doors) = if entry.is_file() {
        (entry.place.clone(), &FILE_DOORS[..])
    } else {
        (
            Place::new(id, "trespass"),
            &[Browser, Drive, S3, UploadLink, Laptop][..],
        )
    };
    let hand = trial.hand(person, doors, &[id])?;
    let (marker, start) = (trial.new_marker(), trial.history_length());
    let outcome = trial.desk(hand).write(&place, &marker);
    Some(refused(trial, Property::Teamwork, outcome, start))
}

fn take_snapshot(trial: &mut Trial<'_, '_>, _: Person) -> Attempt {
    trial.oracle.now.files().next()?;
    let name = format!("s{}-{}", trial.seed, trial.oracle.step);
    trial.note(format!("quorumfs snapshot create {name}"));
    let fields = format!(r#"{{"name": "{name}"}}"#);
    trial.office.admin().post("/snapshots", fields).expect(&[201]);
    let state = trial.oracle.now.clone();
    trial.oracle.snapshots.push(Snapshot { name, state });
    Some(Ok(()))
}

fn join_or_leave(trial: &mut Trial<'_, '_>, _: Person) -> Attempt {
    let person = trial.choose(&Person::VISITORS);
    let directory = trial.choose(&[RED, RED, RED_PART, RED_PART, BLUE, BLUE_PART, GREEN]);
    let seat = trial.oracle.now.seat(person, directory);
    let names = format!("{} {}", label(seat.folder), person.name());
    if trial.oracle.now.memberships.contains_key(&seat) && trial.one_in(2) {
        trial.note(format!("quorumfs group leave {names}"));
        trial.office.leave(seat);
        trial.oracle.leave(seat);
        let hand = trial.hand(person, &[Browser, Drive], &[])?;
        let start = trial.history_length();
        let listed = trial.desk(hand).read_tree(&trial.oracle.now.path(directory));
        return Some(refused(trial, Property::Secrecy, listed, start));
    }
    let terms = Membership {
        directory,
        may_write: !trial.one_in(3),
        since: trial.oracle.step,
    };
    let read = if terms.may_write { "" } else { " --read" };
    let only = (directory != seat.folder).then(|| format!(" --only {}", trial.oracle.now.path(directory)));
    trial.note(format!(
        "quorumfs group join {names}{read}{}",
        only.unwrap_or_default()
    ));
    Some(join(trial, seat, terms))
}

fn join(trial: &mut Trial<'_, '_>, seat: Seat, terms: Membership) -> Result<(), Fault> {
    trial.oracle.now.memberships.insert(seat, terms);
    done(trial.office.join(&trial.oracle.now, seat, terms))?;
    // A new mount costs as much as ten other steps.
    if is_for_laptops(terms.directory) && trial.one_in(3) {
        trial.note("  and gets a laptop".into());
        trial.office.mount(&trial.oracle.now, seat);
    }
    Ok(())
}

/// Renames a home, a team's folder or a part, and makes a new directory with the old name.
fn rename_fixture(trial: &mut Trial<'_, '_>, _: Person) -> Attempt {
    let fixture = trial.choose(&[
        Anna.home(),
        Carl.home(),
        RED,
        RED,
        BLUE,
        GREEN,
        RED_PART,
        BLUE_PART,
    ]);
    let old = trial.oracle.now.path(fixture);
    let name = format!("{}-old", trial.oracle.now.entries[fixture].place.name);
    let namesake = trial.oracle.rename_fixture(fixture, name);
    let new = trial.oracle.now.path(fixture);
    trial.note(format!("the administrator renames {old} to {new}"));
    trial.office.rename(&old, &new);
    let (place, marker) = (Place::new(namesake, "a"), trial.new_marker());
    let is_part = trial.oracle.now.folder(fixture) != fixture;
    let file = Entry::new(place.clone(), Content::file(&marker), is_part.then_some(Anna));
    trial.oracle.add(file, Client::Login(Anna));
    if is_part {
        trial.oracle.now.entries[namesake].owners.insert(Anna);
        let hand = trial.hand(Anna, &[Browser], &[namesake])?;
        return Some(done(trial.desk(hand).write(&place, &marker)));
    }
    trial.note(format!("the administrator uploads {old}/a {marker}"));
    let upload = format!("/upload/{old}/a");
    trial.office.admin().ask("PUT", &upload, &marker).expect(&[201]);
    Some(Ok(()))
}

/// Lets somebody change each file, if possible not its owner.
pub fn change_every_file(trial: &mut Trial<'_, '_>) -> Result<(), Fault> {
    for file in Vec::from_iter(trial.oracle.now.files()) {
        let now = &trial.oracle.now;
        let mut writers = Vec::from(Person::ALL);
        writers.retain(|person| now.may_change(*person, file));
        if writers.len() > 1 {
            writers.retain(|person| now.entries[file].owner != Some(*person));
        }
        if let Some(person) = trial.pick(&writers) {
            overwrite_file(trial, person, file).transpose()?;
            trial.pass(Property::Teamwork);
        }
    }
    Ok(())
}

/// Moves a directory that has a colleague's private file to another folder. That may fail, even half-way, so
/// the oracle cannot follow it. But the file must neither be lost nor become the mover's.
pub fn move_a_colleagues_secret(trial: &mut Trial<'_, '_>) -> Result<(), Fault> {
    let (from, to) = trial.choose(&[
        (RED, Anna.home()),
        (RED, BLUE),
        (GREEN, Anna.home()),
        (GREEN, BLUE),
    ]);
    let [anna, ben] = [Anna, Ben].map(|person| Hand {
        person,
        door: Drive,
        umask: 0o022,
    });
    let place = Place::new(from, "last");
    done(trial.desk(anna).make_directory(&place))?;
    let directory = trial
        .oracle
        .add(Entry::new(place, Content::default(), Some(Anna)), anna.client());
    let (open, secret) = (trial.new_marker(), trial.new_marker());
    done(trial.desk(anna).write(&Place::new(directory, "a"), &open))?;
    let place = Place::new(directory, "b");
    done(trial.desk(ben).write(&place, &secret))?;
    let file = trial
        .oracle
        .add(Entry::new(place, Content::file(&secret), Some(Ben)), ben.client());
    done(trial.desk(ben).set_mode(file, 0o600))?;

    let desk = trial.desk(anna);
    let target = desk.address_of(&Place::new(to, "last"));
    attempted(Property::Teamwork, desk.rename(&desk.address(directory), &target))?;
    let seen = attempted(Property::Secrecy, desk.read_tree(&target))?;
    if seen.is_some_and(|data| data.contains(&secret)) {
        return Err(Property::Secrecy.violated(format!("anna has read {secret}")));
    }
    let stored =
        [desk.address(directory), target].map(|path| trial.office.admin().get(&format!("/archive/{path}")));
    let stored = Vec::from_iter(markers_in(&String::from_iter(
        stored.iter().map(|reply| reply.text()),
    )));
    if let Some(lost) = [open, secret].iter().find(|marker| !stored.contains(marker)) {
        return Err(Property::Teamwork.violated(format!("{lost} is lost")));
    }
    Ok(())
}
