//! Tests of the rules for invitations, revocations, rotations and thefts.

use std::collections::BTreeSet;
use std::time::Duration;

use quorumfs_metadata::TokenId;
use quorumfs_metadata::identities::{
    Ancestor, Authority, CertificateRecord, Credentials, Identities, InvitationRecord, Provenance, Seat,
    Stage,
};
use quorumfs_proto::{NodeId, Sha256, Timestamp};

use super::{certificates, rules, theft};

fn at(days: u64) -> Timestamp {
    Timestamp::default().plus(Duration::from_hours(24 * days))
}

fn node(slot: u16, incarnation: u64) -> NodeId {
    NodeId { slot, incarnation }
}

fn authority(number: u8) -> Authority {
    Authority {
        fingerprint: [number; 32],
        certificate: String::new(),
        key: String::new(),
    }
}

fn certificate(key: u8, day: u64, creators: Vec<Ancestor>) -> CertificateRecord {
    CertificateRecord {
        key: [key; 32],
        name: "desk".into(),
        role: "mount".into(),
        authority: Some([1; 32]),
        recorded: at(day),
        ends_unix_s: at(day + 100).seconds,
        provenance: Provenance(creators),
    }
}

/// Invites a node from day 1 to day 2, and returns its slot.
fn invite(identities: &mut Identities, number: u8, address: &str) -> u16 {
    let id = TokenId(number.into());
    let seat = Seat {
        slot: 0,
        address: address.into(),
        is_witness: false,
    };
    let record = InvitationRecord {
        secret: Sha256::of(&[number]),
        node: Some(seat),
        created: at(1),
        expires: at(2),
        redeemed_by: None,
    };
    rules::invite(identities, id, record, [1].into()).expect("invite");
    identities.invitations[&id].node.as_ref().expect("a node").slot
}

fn redeems(identities: &mut Identities, number: u8, key: u8, day: u64) -> bool {
    rules::redeem(identities, Sha256::of(&[number]), [key; 32], true, at(day)).is_ok()
}

#[test]
fn invitation_works_for_one_key() {
    let identities = &mut Identities::default();
    assert_eq!(
        [(1, "b:1"), (2, "c:1"), (3, "b:1")].map(|(number, address)| invite(identities, number, address)),
        [2, 3, 2]
    );
    assert!(!redeems(identities, 1, 7, 1), "replaced");
    assert!(!redeems(identities, 2, 7, 2), "expired");
    assert!(redeems(identities, 3, 7, 1));
    assert!(!redeems(identities, 3, 8, 1));
    assert!(redeems(identities, 3, 7, 5));
    rules::drop_obsolete(identities, at(10));
    assert!(identities.invitations.is_empty() && identities.revoked.contains_key(&[7; 32]));
    identities.reserved_slots.insert(2);
    assert_eq!(invite(identities, 4, "d:1"), 3);
}

#[test]
fn recovery_voids_invitations_whatever_the_clock() {
    let identities = &mut Identities::default();
    invite(identities, 1, "b:1");
    rules::after_recovery(identities, &BTreeSet::new());
    assert!(!redeems(identities, 1, 7, 0) && !redeems(identities, 1, 7, 1));
}

#[test]
fn only_unused_keys_of_former_members_are_revoked() {
    let identities = &mut Identities::default();
    for (slot, key) in [(1, 1), (2, 1), (3, 3), (4, 4), (5, 5), (6, 6)] {
        rules::note_key(identities, node(slot, 1), [key; 32]);
    }
    let revoked = |identities: &mut Identities| {
        for former in rules::departed(
            identities,
            &[node(1, 1), node(4, 2), node(5, 2)].into(),
            &[6].into(),
        ) {
            rules::retire(identities, former);
        }
        Vec::from_iter(identities.revoked.keys().map(|key| key[0]))
    };
    assert_eq!(revoked(identities), [3]);
    // Node 4 has a new disk, and node 5 is another machine.
    rules::note_key(identities, node(4, 2), [4; 32]);
    rules::note_key(identities, node(5, 2), [9; 32]);
    assert_eq!(revoked(identities), [3, 5]);
    assert!(rules::revoke_unused(identities, &[], [4; 32], "d").is_err());
}

#[test]
fn rotation_waits_for_every_member() {
    let identities = &mut Identities::default();
    let members = BTreeSet::from([node(1, 1), node(2, 1)]);
    let next = authority(1);
    rules::begin_rotation(identities, &next, Some(at(1))).expect("begin");
    assert!(rules::cancel_rotation(&mut identities.clone()).is_ok());
    rules::after_recovery(identities, &BTreeSet::new());
    assert!(rules::cancel_rotation(identities).is_err());
    for stage in [Stage::Trust, Stage::Issue, Stage::Retire] {
        for (slot, report) in [(1, Ok(())), (2, Err("full".to_string())), (2, Ok(()))] {
            let rotation = identities.rotation.as_mut().expect("in progress");
            assert_eq!((rotation.stage, identities.signing_key), (stage, None));
            rotation.reports.insert(node(slot, 1), report);
            let _ = rules::switch(identities, &members);
            theft::advance(identities, &mut Credentials::default(), &members);
        }
    }
    assert!(identities.rotation.is_none() && identities.signing_key.is_some());
    assert_eq!(identities.authority, Some(next));
}

#[test]
fn renewal_keeps_provenance() {
    let identities = &Identities::default();
    let credentials = &mut Credentials::default();
    let guest = vec![Ancestor::Token(TokenId(1), "guest".into())];
    for (day, creators) in [
        (1, guest.clone()),
        (2, Vec::new()),
        (3, vec![Ancestor::Anonymous]),
    ] {
        assert!(certificates::record(
            identities,
            credentials,
            certificate(7, day, creators)
        ));
    }
    let [first, _] = &credentials.certificates[..] else {
        panic!("{credentials:?}");
    };
    assert_eq!(
        (&first.provenance.0, first.ends_unix_s),
        (&guest, at(102).seconds)
    );
}

#[test]
fn stolen_ca_counts_only_for_known_keys() {
    let identities = &mut Identities::default();
    let credentials = &mut Credentials::default();
    identities.authority = Some(authority(1));
    rules::note_key(identities, node(1, 1), [1; 32]);
    credentials.certificates = vec![certificate(5, 1, Vec::new()), certificate(6, 3, Vec::new())];
    let allowed = |identities: &Identities, credentials: &Credentials| {
        let allowlist = theft::rejections(identities, credentials).allowlist?;
        Some((
            Vec::from_iter(allowlist.keys.iter().map(|key| key[0])),
            allowlist.authority,
        ))
    };
    theft::expose(credentials, Some(at(2)));
    assert_eq!(allowed(identities, credentials), Some((vec![1, 5], None)));
    theft::replace_secrets(identities, credentials, &authority(2), at(4));
    let first_key = identities.signing_key.expect("replaced at once");

    // A second node, stolen at an unknown time, knows the new secrets too.
    theft::expose(credentials, None);
    assert_eq!(allowed(identities, credentials), Some((vec![1], None)));
    theft::replace_secrets(identities, credentials, &authority(3), at(5));
    assert_eq!(allowed(identities, credentials), Some((vec![1], Some([3; 32]))));
    let second_key = identities.signing_key;
    assert_ne!(second_key, Some(first_key));

    let members = BTreeSet::from([node(1, 1)]);
    while let Some(rotation) = &mut identities.rotation {
        rotation.reports.insert(node(1, 1), Ok(()));
        rules::switch(identities, &members).expect("switch");
        theft::advance(identities, credentials, &members);
    }
    assert_eq!(
        (&*credentials, identities.signing_key),
        (&Credentials::default(), second_key)
    );
}
