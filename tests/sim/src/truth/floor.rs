//! Checks that no node deletes an intact replica unless the floor remains: min(max(replicas, f + 1), data
//! members).
//!
//! A deletion may have been confirmed just before a change or a loss. The floor is therefore the lowest since
//! the cluster last converged, and the replicas that were destroyed since then still count.

use std::collections::BTreeMap;

use super::site::{Site, Slots};
use crate::time::sleep_ms;

pub async fn watch(site: &Site, census_ms: u64) {
    let mut before = BTreeMap::<u32, Vec<usize>>::new();
    let mut seen = 0;
    loop {
        sleep_ms(census_ms).await;
        if std::mem::replace(&mut seen, site.census_changes.get()) == seen {
            continue;
        }
        let now = site.holders_by_value();
        let members = site.living_slots();
        let mut suspects = Vec::new();
        for value in site.files.borrow().keys() {
            let left = &Slots::from_iter(now[value].iter().copied()) | &site.destroyed_holders(*value);
            let held = Slots::from_iter(before.get(value).into_iter().flatten().copied());
            let deleters = &(&held & &members) - &left;
            if !deleters.is_empty() && left.len() < site.floor.get() {
                suspects.push((*value, deleters, left));
            }
        }
        before = site.replicas_by_value();
        for (value, deleters, left) in suspects {
            // The voters may just have become fewer.
            site.wait_for_view().await;
            // A machine that was started, but that no leader has admitted yet, is not a member.
            let data_members = &site.staying_data_slots() & &site.view.borrow().members;
            let floor = site.floor.get().min(data_members.len());
            assert!(
                left.len() >= floor,
                "{deleters:?} deleted /{value}, which leaves it on {left:?}, below the floor of {floor}"
            );
        }
    }
}
