//! Looks up, creates and deletes snapshots by name, and converts failures into descriptive API errors.

use axum::http::Uri;
use jiff::tz::TimeZone;
use quorumfs_api::snapshots::DetailedSnapshot;
use quorumfs_proto::snapshot::{
    SNAPSHOT_NAME_BYTES_MAX, SNAPSHOTS_MAX, Snapshot, SnapshotAction, SnapshotId, SnapshotKind,
    UnfinishedMount,
};
use quorumfs_proto::{FsError, InodeNumber, Name, Query};

use crate::files::access::{Access, fs_result};
use crate::files::error::{ApiError, ErrorCode};
use crate::files::names_of;

impl Access {
    /// Applies `action`. The caller explains a rejection, which is the inner error.
    pub(crate) async fn change_snapshots(
        &self,
        action: SnapshotAction,
    ) -> Result<Result<Option<Snapshot>, FsError>, ApiError> {
        let changed = self.administer_snapshots(action).await;
        fs_result(changed.map(|(snapshot, _)| snapshot))
    }

    pub(crate) async fn snapshot(&self, name: &Name) -> Result<Snapshot, ApiError> {
        let mut all = self.query(Query::snapshots()).await?.snapshots.into_iter();
        all.find(|snapshot| snapshot.name == *name)
            .ok_or_else(|| no_snapshot(name))
    }

    /// Like [`Access::snapshot`], for a request that reads its files.
    pub(crate) async fn readable_snapshot(&self, name: &Name) -> Result<Snapshot, ApiError> {
        let snapshot = self.snapshot(name).await?;
        if self.caller.rights.is_restricted() || !self.is_after_horizon(snapshot.id).await? {
            return Err(hidden_snapshot(name));
        }
        Ok(snapshot)
    }

    pub(crate) async fn detailed_snapshot(&self, name: &Name) -> Result<DetailedSnapshot, ApiError> {
        let snapshot = self.snapshot(name).await?;
        let details = self.query(Query::snapshot_details()).await?;
        Ok(DetailedSnapshot::new(&snapshot, &details))
    }

    /// Returns the error for a change that the snapshot's lock has prevented.
    pub(crate) async fn locked_error(&self, name: &Name) -> ApiError {
        let until = self
            .detailed_snapshot(name)
            .await
            .ok()
            .and_then(|found| found.locked_until);
        let until = until.map_or_else(String::new, |time| {
            format!(" until {}", time.replace(".000000000", ""))
        });
        ErrorCode::SnapshotLocked
            .because(format!("snapshot '{name}' is locked{until}"))
            .hint("nobody can delete a locked snapshot or shorten its lock; wait until the lock ends")
    }

    pub(crate) async fn create_snapshot(
        &self,
        name: Name,
        kind: SnapshotKind,
    ) -> Result<(Snapshot, Vec<UnfinishedMount>), ApiError> {
        // The creation has a longer timeout, but a missing quorum is reported within the normal one.
        self.attributes(InodeNumber::ROOT.in_snapshot(SnapshotId::LIST))
            .await?;
        match fs_result(
            self.administer_snapshots(SnapshotAction::Create(name.clone(), kind))
                .await,
        )? {
            Err(FsError::Exists) => Err(ErrorCode::Exists
                .because(format!("snapshot '{name}' already exists"))
                .hint("choose another name")),
            Err(FsError::TooManyLinks) => {
                let message = format!("the limit of {SNAPSHOTS_MAX} snapshots has been reached");
                Err(ErrorCode::TooManySnapshots
                    .because(message)
                    .hint("delete some with `quorumfs snapshot delete`"))
            }
            Err(error) => Err(error.into()),
            Ok((Some(made), unfinished)) => Ok((made, unfinished)),
            Ok((None, _)) => Err(ApiError::internal("the command returned no snapshot")),
        }
    }

    /// Creates a snapshot whose name is the current time in the schedule's time zone, followed by `ending`.
    pub(crate) async fn create_dated(
        &self,
        ending: &str,
        kind: SnapshotKind,
    ) -> Result<(Snapshot, Vec<UnfinishedMount>), ApiError> {
        let zone = self.query(Query::snapshots()).await?.schedule.time_zone;
        let zone = zone
            .and_then(|name| TimeZone::get(&name).ok())
            .unwrap_or_else(TimeZone::system);
        let first = format!(
            "{}{ending}",
            jiff::Timestamp::now()
                .to_zoned_datetime(zone)
                .strftime("%Y-%m-%dT%H%M%S")
        );
        let mut name = first.clone();
        let mut number = 1;
        loop {
            match self.create_snapshot(snapshot_name(name.as_bytes())?, kind).await {
                Err(error) if error.code == ErrorCode::Exists => number += 1,
                made => return made,
            }
            name = format!("{first}-{number}");
        }
    }
}

/// Checks the name of a snapshot.
pub(crate) fn snapshot_name(text: &[u8]) -> Result<Name, ApiError> {
    let name = Name::new(text.to_vec())
        .ok()
        .filter(|name| name.require_fit_for_snapshot().is_ok());
    name.ok_or_else(|| {
        ErrorCode::InvalidName.because(
            format!("'{}' is not a valid snapshot name", String::from_utf8_lossy(text)),
        )
        .hint(format!(
            r#"a name consists of 1 to {SNAPSHOT_NAME_BYTES_MAX} bytes of printable text, is not . or .., and contains none of / \ : * ? " < > |"#
        ))
    })
}

/// Returns the name after `/snapshots/`.
///
/// # Errors
/// 400 if it is not a valid snapshot name.
pub fn named_in(uri: &Uri) -> Result<Name, ApiError> {
    snapshot_name(names_of(uri)?.first().map_or(b"", Name::as_bytes))
}

/// Returns the 403 for a snapshot that is older than the token.
pub fn hidden_snapshot(name: &Name) -> ApiError {
    ErrorCode::NotPermitted
        .because(format!("the snapshot '{name}' is older than the token"))
        .hint("use a newer snapshot, or a token with the scope admin")
}

/// Returns the 404 for a snapshot that does not exist.
pub fn no_snapshot(name: &Name) -> ApiError {
    ErrorCode::NoSnapshot
        .because(format!("there is no snapshot '{name}'"))
        .hint("`quorumfs snapshot list` shows the existing snapshots")
}
