//! Tests that a data directory keeps its identity and cannot be used by another node.

use std::assert_matches;

use super::*;

#[test]
fn a_folder_keeps_its_identity_and_refuses_another_slot() {
    let dir = tempfile::tempdir().unwrap();
    let directory = DataDirectory::open(dir.path(), 2).unwrap();
    assert_matches!(DataDirectory::open(dir.path(), 2), Err(IdentityError::InUse(_)));
    let id = directory.id();
    let member = Member {
        id,
        addresses: Addresses {
            grpc: "a:1".into(),
            http: "a:2".into(),
        },
    };
    let membership = Membership {
        cluster: ClusterId([7; 16]),
        initial_members: vec![member],
    };
    directory.bind(membership.clone()).unwrap();
    drop(directory);
    let again = DataDirectory::open(dir.path(), 2).unwrap();
    assert_eq!((again.id(), again.membership()), (id, Some(membership)));
    drop(again);
    assert_matches!(
        DataDirectory::open(dir.path(), 1),
        Err(IdentityError::OtherSlot {
            found: 2,
            wanted: 1,
            ..
        })
    );
}

#[test]
fn failed_audit_persists_until_rebuild() {
    let dir = tempfile::tempdir().unwrap();
    let directory = DataDirectory::open(dir.path(), 1).unwrap();
    assert_eq!(directory.contradicted_at(), None);
    directory.note_contradicted(17).unwrap();
    drop(directory);
    let directory = DataDirectory::open(dir.path(), 1).unwrap();
    assert_eq!(directory.contradicted_at(), Some(17));
    directory.discard_state(&[]).unwrap();
    assert_eq!(directory.contradicted_at(), None);
    drop(directory);
    assert_eq!(
        DataDirectory::open(dir.path(), 1).unwrap().contradicted_at(),
        None
    );
}

#[test]
fn discarding_state_starts_new_incarnation() {
    let dir = tempfile::tempdir().unwrap();
    let directory = DataDirectory::open(dir.path(), 1).unwrap();
    assert!(directory.is_fresh());
    let first = directory.id();
    directory
        .bind(Membership {
            cluster: ClusterId([7; 16]),
            initial_members: vec![],
        })
        .unwrap();
    for name in ["wal", "content"] {
        std::fs::create_dir(dir.path().join(name)).unwrap();
        std::fs::write(dir.path().join(name).join("file"), name).unwrap();
    }
    directory.discard_state(&["wal", "metadata.redb"]).unwrap();
    drop(directory);
    // A kill at this point leaves the new identity, and the next start quarantines the old files.
    let text = std::fs::read_to_string(dir.path().join(IDENTITY_FILE)).unwrap();
    let written = parse(&text).unwrap();
    assert_ne!(written.id, first);
    assert!(written.leaves_behind.is_some());
    assert!(dir.path().join("wal").exists());
    let reborn = DataDirectory::open(dir.path(), 1).unwrap();
    assert_ne!(reborn.id(), first);
    assert_eq!(reborn.membership(), None);
    assert!(!reborn.took_part());
    assert!(!reborn.is_fresh(), "it must not make a cluster");
    assert!(dir.path().join("content/file").exists());
    assert!(!dir.path().join("wal").exists());
    let aside = dir.path().join(format!("damaged-{:016x}", first.incarnation));
    assert_eq!(std::fs::read_to_string(aside.join("wal/file")).unwrap(), "wal");
    // The quarantine happens only once: the new incarnation's log is left in place.
    let second = reborn.id();
    reborn.note_took_part().unwrap();
    std::fs::create_dir(dir.path().join("wal")).unwrap();
    drop(reborn);
    let again = DataDirectory::open(dir.path(), 1).unwrap();
    assert_eq!((again.id(), again.took_part()), (second, true));
    assert!(dir.path().join("wal").exists());
}

#[test]
fn wiped_directory_is_new_incarnation() {
    let dir = tempfile::tempdir().unwrap();
    let first = DataDirectory::open(dir.path(), 1).unwrap().id();
    std::fs::remove_file(dir.path().join(IDENTITY_FILE)).unwrap();
    assert_ne!(
        DataDirectory::open(dir.path(), 1).unwrap().id().incarnation,
        first.incarnation
    );
    std::fs::remove_file(dir.path().join(IDENTITY_FILE)).unwrap();
    std::fs::write(dir.path().join("holiday.jpg"), b"x").unwrap();
    assert_matches!(
        DataDirectory::open(dir.path(), 1),
        Err(IdentityError::NoIdentity(_))
    );
    let strange = tempfile::tempdir().unwrap();
    std::fs::write(strange.path().join("holiday.jpg"), b"x").unwrap();
    assert!(DataDirectory::open(strange.path(), 1).is_err());
    let left = std::fs::read_dir(strange.path()).unwrap();
    assert_eq!(
        left.count(),
        1,
        "nothing is written to a folder of something else"
    );
}
