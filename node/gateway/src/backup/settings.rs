//! Reads the settings that a backup saves, and with which a restore compares them.

use quorumfs_api::snapshots::ScheduleView;
use quorumfs_api::transfer::{SavedQuota, SavedSettings};
use quorumfs_proto::{InodeNumber, Name, Query};

use crate::files::BackupFacts;
use crate::files::access::Access;
use crate::files::error::ApiError;
use crate::files::omitted::Omitted;
use crate::files::path::{encode_path, joined};

pub(super) async fn facts_of(access: &Access, top: InodeNumber) -> Result<BackupFacts, ApiError> {
    let facts = (access.caller.service.node.backup_facts)(top).await;
    facts.ok_or_else(|| ApiError::unavailable("this node cannot read the current metadata"))
}

pub(super) fn encoded(path: &[Name]) -> String {
    encode_path(&joined(path))
}

/// Returns the settings in the caller's directory, whose inode is `top`.
pub(super) async fn settings_of(
    access: &Access,
    top: InodeNumber,
    facts: &BackupFacts,
) -> Result<SavedSettings, ApiError> {
    let home = &*access.caller.rights.home;
    let quotas = facts.quotas.iter().map(|(path, limits)| SavedQuota {
        path: encoded(path),
        bytes: limits.bytes,
        inodes: limits.inodes,
    });
    let buckets = &facts.public_buckets;
    let in_force = Omitted::of(access, None).await?;
    let own = in_force.is_excluded(top).then(Vec::new);
    let exclusions = own.into_iter().chain(in_force.excluded_below(top));
    let mut settings = SavedSettings {
        quotas: quotas.collect(),
        exclusions: exclusions.map(|path| encode_path(&path)).collect(),
        public_buckets: Vec::from_iter(
            buckets
                .iter()
                .filter_map(|path| path.strip_prefix(home).map(encoded)),
        ),
        is_in_public_bucket: buckets.iter().any(|path| home.starts_with(path)),
        ..SavedSettings::default()
    };
    if top == InodeNumber::ROOT {
        let schedule = access.query(Query::snapshots()).await?.schedule;
        settings.schedule = Some(ScheduleView {
            minutes: schedule.minutes,
            hours: schedule.hours,
            days: schedule.days,
            time_zone: schedule.time_zone,
        });
        let details = access.query(Query::snapshot_details()).await?;
        settings.snapshots = Some(details.settings.into());
        settings.people = Some(facts.people.clone()).filter(|people| *people != Default::default());
    }
    Ok(settings)
}
