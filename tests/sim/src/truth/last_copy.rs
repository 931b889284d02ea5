//! Checks that the last intact replica of an acknowledged, undeleted file is never freed without the
//! administrator's consent.
//!
//! No fault destroys the last replica, so there is no excuse: the check also applies during a recovery, to
//! replicas that cannot be read at the moment, and to files that the running cluster has forgotten. Consent
//! takes a file off the lists of the [`Site`].

use std::collections::BTreeSet;

use super::site::Site;
use crate::time::sleep_ms;

pub async fn watch(site: &Site, census_ms: u64) {
    let mut seen = 0;
    loop {
        sleep_ms(census_ms).await;
        site.take_census();
        if std::mem::replace(&mut seen, site.census_changes.get()) == seen {
            continue;
        }
        let mut kept = BTreeSet::new();
        for host in site.members() {
            for disk in host.disks.borrow().iter().filter(|disk| !disk.is_lost) {
                kept.extend(disk.census.kept_values());
            }
        }
        for value in site.files.borrow().keys().chain(site.stranded.borrow().keys()) {
            assert!(
                kept.contains(value),
                "the last intact replica of /{value} was freed"
            );
        }
    }
}
