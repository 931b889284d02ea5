//! Prints snapshots, their space and their settings.

use quorumfs_api::snapshots::{DetailedSnapshot, SnapshotSettingsView, SnapshotSpaceReport, SnapshotView};
use quorumfs_local::local_time;
use quorumfs_local::output::Column::{Left, Right};
use quorumfs_local::output::{print, printable, say, size, table};

/// Prints one line per snapshot, with its space and state.
pub fn list(snapshots: &[DetailedSnapshot]) {
    let rows = snapshots.iter().map(|detailed| {
        let [time, kind, name] = short_row(detailed);
        let [unique, shared] = [detailed.unique_bytes, detailed.shared_bytes]
            .map(|bytes| bytes.map_or_else(|| "-".to_string(), size));
        [time, kind, name, unique, shared, state(detailed)]
    });
    let columns = [
        Left("CREATED", 19),
        Left("KIND", 14),
        Left("NAME", 0),
        Right("UNIQUE", 10),
        Right("SHARED", 10),
        Left("STATE", 0),
    ];
    print(&table(2, columns, rows));
}

/// Prints the short format, in which each line ends with the name. Existing scripts depend on it.
pub fn short_list(snapshots: &[DetailedSnapshot]) {
    let columns = [Left("CREATED", 19), Left("KIND", 14), Left("NAME", 0)];
    print(&table(2, columns, snapshots.iter().map(short_row)));
}

fn short_row(detailed: &DetailedSnapshot) -> [String; 3] {
    let SnapshotView { name, time, kind } = detailed.snapshot.clone();
    [local_time::shown(&time), kind, name]
}

fn state(detailed: &DetailedSnapshot) -> String {
    match (&detailed.locked_until, &detailed.protection) {
        (Some(until), _) => format!("locked until {}", local_time::shown(until)),
        (None, Some(_)) => "protected".to_string(),
        (None, None) => String::new(),
    }
}

pub fn lock(detailed: DetailedSnapshot) {
    say!(
        "Snapshot '{}' is {}.",
        printable(&detailed.snapshot.name),
        state(&detailed)
    );
}

pub fn details(detailed: DetailedSnapshot) {
    let SnapshotView { name, time, kind } = detailed.snapshot;
    let early = match &detailed.protection {
        Some(reason) => format!("; protected when space is short ({reason})"),
        None => ", or until its space is needed".to_string(),
    };
    let kept = match kind.as_str() {
        "manual" => "until it is deleted".to_string(),
        "automatic" => format!("according to the schedule{early}"),
        _ => format!("for a week{early}"),
    };
    let name = printable(&name);
    say!(
        "name:    {name}\ncreated: {} ({kind})\nkept:    {kept}",
        local_time::shown(&time)
    );
    say!("files:   .snapshots/{name}/ in every directory");
    if let Some(until) = &detailed.locked_until {
        say!("locked:  until {}", local_time::shown(until));
    }
    if let (Some(unique), Some(shared)) = (detailed.unique_bytes.map(size), detailed.shared_bytes.map(size)) {
        say!("space:   {unique} unique, {shared} shared with other snapshots");
    }
}

pub fn space(space: SnapshotSpaceReport) {
    let rows = space.directories.into_iter().map(|directory| {
        let path = directory
            .path
            .map_or("elsewhere".into(), |path| format!("/{path}"));
        [size(directory.unique_bytes), size(directory.shared_bytes), path]
    });
    let total = [size(space.unique_bytes), size(space.shared_bytes), "total".into()];
    let columns = [Right("UNIQUE", 10), Right("SHARED", 10), Left("DIRECTORY", 0)];
    print(&table(2, columns, rows.chain([total])));
}

pub fn settings(settings: SnapshotSettingsView) {
    match settings.lock_days {
        0 => say!("The schedule does not lock daily snapshots."),
        1 => say!("The schedule locks daily snapshots for 1 day."),
        days => say!("The schedule locks daily snapshots for {days} days."),
    }
    match settings.cap_percent {
        None => say!("There is no cap on the space that automatic snapshots retain."),
        Some(percent) => say!("Automatic snapshots may retain {percent} % of the capacity."),
    }
    if settings.mounts_may_delete {
        say!("Root on a mount can delete all snapshots that are not locked.");
    } else {
        say!("Root on a mount can delete only manual snapshots that are not locked.");
    }
}
