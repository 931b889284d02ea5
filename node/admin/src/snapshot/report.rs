//! Prints snapshots, their space and their settings. Fields that older nodes do not send are optional.

use serde::Deserialize;

use crate::local_time;
use crate::output::{printable, say};
use crate::status::size;

/// A snapshot, as in `GET /snapshots`.
#[derive(Deserialize)]
pub struct ListedSnapshot {
    pub name: String,
    pub time: String,
    kind: String,
    locked_until: Option<String>,
    protection: Option<String>,
    unique_bytes: Option<u64>,
    shared_bytes: Option<u64>,
}

/// Prints one line per snapshot, with its space and state.
pub fn list(snapshots: &[ListedSnapshot]) {
    let widths = snapshots
        .iter()
        .map(|snapshot| console::measure_text_width(&snapshot.name));
    let width = widths.fold("NAME".len(), usize::max);
    let row = |[time, kind, name, unique, shared, state]: [&str; 6]| {
        let name = console::pad_str(name, width, console::Alignment::Left, None);
        let line = format!("{time:<19}  {kind:<14}  {name}  {unique:>10}  {shared:>10}  {state}");
        say!("{}", line.trim_end());
    };
    row(["CREATED", "KIND", "NAME", "UNIQUE", "SHARED", "STATE"]);
    for snapshot in snapshots {
        let [unique, shared] = [snapshot.unique_bytes, snapshot.shared_bytes]
            .map(|bytes| bytes.map_or_else(|| "-".to_string(), size));
        let time = local_time::shown(&snapshot.time);
        row([
            &time,
            &snapshot.kind,
            &snapshot.name,
            &unique,
            &shared,
            &snapshot.state(),
        ]);
    }
}

/// Prints the short format, in which each line ends with the name. Existing scripts depend on it.
pub fn short_list(snapshots: &[ListedSnapshot]) {
    say!("{:<19}  {:<14}  NAME", "CREATED", "KIND");
    for ListedSnapshot { name, time, kind, .. } in snapshots {
        say!("{}  {kind:<14}  {name}", local_time::shown(time));
    }
}

impl ListedSnapshot {
    fn state(&self) -> String {
        match (&self.locked_until, &self.protection) {
            (Some(until), _) => format!("locked until {}", local_time::shown(until)),
            (None, Some(_)) => "protected".to_string(),
            (None, None) => String::new(),
        }
    }

    pub fn print_state(&self) {
        say!("Snapshot '{}' is {}.", self.name, self.state());
    }

    pub fn print(&self) {
        let ListedSnapshot { name, kind, .. } = self;
        let early = match &self.protection {
            Some(reason) => format!("; protected when space is short ({reason})"),
            None => ", or until its space is needed".to_string(),
        };
        let kept = match kind.as_str() {
            "manual" => "until it is deleted".to_string(),
            "automatic" => format!("according to the schedule{early}"),
            _ => format!("for a week{early}"),
        };
        say!(
            "name:    {name}\ncreated: {} ({kind})\nkept:    {kept}",
            local_time::shown(&self.time)
        );
        say!("files:   .snapshots/{name}/ in every directory");
        if let Some(until) = &self.locked_until {
            say!("locked:  until {}", local_time::shown(until));
        }
        if let (Some(unique), Some(shared)) = (self.unique_bytes.map(size), self.shared_bytes.map(size)) {
            say!("space:   {unique} unique, {shared} shared with other snapshots");
        }
    }
}

/// The response of `GET /snapshots/NAME/space`.
#[derive(Deserialize)]
pub struct Space {
    unique_bytes: u64,
    shared_bytes: u64,
    directories: Vec<Directory>,
}

#[derive(Deserialize)]
struct Directory {
    path: Option<String>,
    unique_bytes: u64,
    shared_bytes: u64,
}

impl Space {
    pub fn print(&self) {
        let row = |unique, shared, label: &str| say!("{:>10}  {:>10}  {label}", size(unique), size(shared));
        say!("{:>10}  {:>10}  DIRECTORY", "UNIQUE", "SHARED");
        for directory in &self.directories {
            let path = directory
                .path
                .as_ref()
                .map(|path| format!("/{}", printable(path)));
            row(
                directory.unique_bytes,
                directory.shared_bytes,
                path.as_deref().unwrap_or("elsewhere"),
            );
        }
        row(self.unique_bytes, self.shared_bytes, "total");
    }
}

/// The response of `GET /snapshot-settings`.
#[derive(Deserialize)]
pub struct Settings {
    lock_days: u16,
    cap_percent: Option<u8>,
    mounts_may_delete: bool,
}

impl Settings {
    pub fn print(&self) {
        match self.lock_days {
            0 => say!("The schedule does not lock daily snapshots."),
            1 => say!("The schedule locks daily snapshots for 1 day."),
            days => say!("The schedule locks daily snapshots for {days} days."),
        }
        match self.cap_percent {
            None => say!("There is no cap on the space that automatic snapshots retain."),
            Some(percent) => say!("Automatic snapshots may retain {percent} % of the capacity."),
        }
        if self.mounts_may_delete {
            say!("Root on a mount can delete all snapshots that are not locked.");
        } else {
            say!("Root on a mount can delete only manual snapshots that are not locked.");
        }
    }
}
