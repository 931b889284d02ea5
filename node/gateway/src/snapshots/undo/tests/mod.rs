//! The plans for scripts of changes.

mod world;

use quorumfs_proto::journal::Subject;
use quorumfs_proto::{FileKind, InodeNumber, Timestamp};

use self::world::{World, name};
use super::history::History;
use super::plan::Plan;
use super::record::Extent;
use super::step::{Action, Source, Step};
use super::trees::{Listed, Passage, created_with, removed_with};
use crate::files::locate::display_names;

fn describe(step: &Step) -> String {
    let path = display_names(&step.path);
    match &step.action {
        Action::Revert { parts, .. } => {
            let all = [
                (parts.contents, "data"),
                (parts.mtime, "time"),
                (parts.permissions, "mode"),
            ];
            let words = Vec::from_iter(
                all.into_iter()
                    .filter_map(|(is_set, word)| is_set.then_some(word)),
            );
            format!("{} {path}", words.join("+"))
        }
        Action::Remove { .. } => format!("remove {path}"),
        Action::Place {
            source, displaced, ..
        } => {
            let verb = match source {
                Source::Move { .. } => "move",
                Source::Link => "link",
                Source::Copy => "copy",
            };
            let before = match displaced {
                None => "",
                Some(displaced) if displaced.aside.is_some() => "aside+",
                Some(_) => "remove+",
            };
            format!("{before}{verb} {path}")
        }
    }
}

fn plan_of(world: &World) -> String {
    let history = History::of(world.records.clone());
    let plan = Plan::of(&history, &world.facts(&history));
    let kept = plan
        .kept
        .iter()
        .map(|(path, reason)| format!("{reason:?} {}", display_names(path)));
    Vec::from_iter(plan.steps.iter().map(describe).chain(kept)).join("; ")
}

/// Each script begins after a snapshot of `x`, `y`, `d/f` and `out`.
#[track_caller]
fn check(cases: &[(&str, &str)]) {
    for (script, expected) in cases {
        let world = World::after(&format!(
            "new x; new y; mkdir d; new d/f; mkdir out; snap; {script}"
        ));
        assert_eq!(plan_of(&world), *expected, "{script}");
    }
}

#[test]
fn each_way_to_encrypt_is_reverted() {
    check(&[
        ("A write x", "data+time x"),
        ("A new x.locked; A rm x", "copy x; remove x.locked"),
        ("A write x; A mv x x.locked", "data+time x; move x"),
        ("A new t; A write t; A mv t x", "remove+copy x"),
        ("A new x; A new x", "remove+copy x"),
        ("A chmod x; A touch y", "mode x; time y"),
        ("A new t; A rm t", ""),
    ]);
}

#[test]
fn work_in_a_file_of_the_actor_is_not_lost() {
    check(&[
        ("A new t; write t; snap; A rm t", "copy t; ChangedByOther t"),
        (
            "A new t; write t; snap; A write t",
            "data+time t; ChangedByOther t",
        ),
        ("A new t; write t; A rm t", "ChangedByOther t"),
        ("A new t; write t; rm t", ""),
    ]);
}

#[test]
fn renames_are_reversed_in_an_order_that_works() {
    check(&[
        ("A mv x a; A mv a b", "move x"),
        ("A mv x a; A mv a x", ""),
        ("A mv y z; A mv x y", "move x; move y"),
        ("A mv x t; A mv y x; A mv t y", "aside+move y; move x"),
        ("A mv x y", "move x; copy y"),
        ("A mv d e; write e/f; new e/g", "move d"),
        ("A mkdir n; A mv x n/x", "move x; remove n"),
        (
            "A mv d old; A mkdir d; A new d/g",
            "aside+move d; remove d/g; remove d",
        ),
        ("A rm d/f; A rm d", "copy d; copy d/f"),
        ("A mv d/f f; A rm d", "copy d; move d/f"),
    ]);
}

#[test]
fn others_win() {
    check(&[
        ("A write x; write x", "ChangedByOther x"),
        ("A write x; rm x", "ChangedByOther x"),
        ("A write x; mv x z", "data+time x"),
        ("A write d/f; mv d e", "data+time d/f"),
        ("A write x; chmod x", "data+time x"),
        ("A write x; touch x", "data x"),
        ("A chmod x; write x", "mode x"),
        ("A write x; write x; A rm x", "ChangedByOther x"),
        ("A mv x a; mv a b", "ChangedByOther x"),
        ("A mv x a; new x", "NameTaken x"),
        ("A mv y z; A mv x y; new x", "NameTaken x; NameTaken y"),
        ("A new n; write n", "ChangedByOther n"),
        ("A new n; rm n", ""),
        ("A new x; write x", "ChangedByOther x"),
        ("A mkdir n; A new n/a; new n/b", "remove n/a; NotEmpty n"),
        ("A rm d/f; rm d", "NameTaken d/f"),
        ("mkdir d/s; A mv d/s s; mv d s/d", "ChangedByOther d/s"),
        ("A mv x out/x", "NotPermitted x"),
    ]);
}

#[test]
fn hard_links_keep_their_inode() {
    check(&[
        ("ln x h; A rm h", "link h"),
        ("ln x out/h; A write x; write out/h", "ChangedByOther x"),
        ("A ln x h; A rm x", "link x; remove h"),
        ("A ln x h; rm x", "ChangedByOther h"),
        ("ln x h; snap; A rm x; A rm h", "copy h; link x"),
    ]);
}

#[test]
fn what_snapshots_or_the_journal_lack_is_kept() {
    check(&[
        ("write x; A write x", "SnapshotTooOld x"),
        ("write x; snap; A write x; snap; A write x", "data+time x"),
        ("chmod x; A rm x", "SnapshotTooOld x"),
        ("new n; A write n", "NoSnapshot n"),
        ("new n; A new t; A mv t n", "NoSnapshot n"),
        (
            "mkdir n; A rm n; A mkdir n; A new n/a",
            "NoSnapshot n; Remains n/a",
        ),
        (
            "new n.odt; A new n.odt.locked; A rm n.odt; A new note",
            "remove note; NoSnapshot n.odt; Remains n.odt.locked",
        ),
        ("write x; A new x.enc; A rm x", "SnapshotTooOld x; Remains x.enc"),
        ("A write x; A write d/f; gap d", "data+time x; Gap d/f"),
        ("gap d; A rm d/f", "Gap d/f"),
        ("gap d; snap; A rm d/f", "copy d/f"),
    ]);
}

#[test]
fn repetition_skips_what_is_done() {
    check(&[
        ("A write x; U revert x", ""),
        ("A write x; U write x", "data+time x"),
        ("A write x; U revert x; write x", ""),
        ("A write x; U revert x; snap; A write x", "data+time x"),
        ("A mv x a; U mv a x; mv x b", ""),
        ("A new x.locked; A rm x; U new x", "remove x.locked"),
        ("A new x; U new x; write x", ""),
        ("A rm x; U new x; snap; A write x", "data+time x"),
        ("A rm d/f; A rm d; U mkdir d", "copy d/f"),
        ("A rm d/f; A rm d; U mkdir d; U new d/f", ""),
        ("A mv x t; A mv y x; A mv t y; U mv y aside; U mv x y", "move x"),
        ("U write x; A write x", "SnapshotTooOld x"),
    ]);
}

#[test]
fn earlier_undo_of_fewer_changes_is_not_taken_for_this_one() {
    check(&[
        ("write x; snap; A new x; snap; A new x; U new x", "OtherVersion x"),
        ("new n; A write n; snap; A write n; U write n", "NoSnapshot n"),
    ]);
}

#[test]
fn thinned_run_counts_from_its_first_write() {
    let mut world = World::after("new x; snap; snap; A write x");
    for (extent, expected) in [
        (Extent::RunFrom(1), "NoSnapshot x"),
        (Extent::RunFromEarlier, "SnapshotTooOld x"),
        (Extent::Single, "data+time x"),
    ] {
        world.records.last_mut().unwrap().extent = extent;
        assert_eq!(plan_of(&world), expected);
    }
}

#[test]
fn whole_trees_have_the_entries_of_their_time() {
    let subject = |inode: u64| Subject {
        inode: InodeNumber(inode),
        kind: FileKind::File,
    };
    let listed = |text: &str, inode: u64, born_s: i64| Listed {
        name: name(text),
        subject: subject(inode),
        birth_time: Timestamp::from_seconds(born_s),
    };
    let passage = |index: u64, text: &str, inode: u64, is_arrival: bool| Passage {
        index,
        name: name(text),
        subject: subject(inode),
        is_arrival,
        is_visible: true,
    };
    let world = World::after("A mkdir d; snap; snap; snap; A rm d");
    let passages = [passage(3, "left", 201, false), passage(4, "came", 202, true)];

    let then = [listed("left", 201, 0), listed("stayed", 203, 0)];
    let removed = removed_with(&world.records[1], &then, 2, &passages);
    assert_eq!(
        Vec::from_iter(removed.keys().map(|(name, _)| name.to_string())),
        ["came", "stayed"]
    );

    let now = [
        listed("came", 202, 0),
        listed("stayed", 203, 0),
        listed("unrecorded", 204, 9),
    ];
    let created = created_with(&world.records[0], &now, &passages);
    assert_eq!(
        Vec::from_iter(created.keys().map(|(name, _)| name.to_string())),
        ["left", "stayed"]
    );
}
