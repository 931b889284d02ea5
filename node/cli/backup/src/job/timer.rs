//! Has systemd or cron check every quarter of an hour whether a backup is due.

use quorumfs_local::output::quoted;
use quorumfs_local::system::{has_systemd, systemctl};

use super::local::Store;

fn units(name: &str) -> [String; 2] {
    ["timer", "service"].map(|kind| format!("quorumfs-backup@{name}.{kind}"))
}

fn has_timer(store: &Store, name: &str) -> bool {
    store.is_of_system() && has_systemd() && systemctl(&["cat", &units(name)[0]]).is_ok()
}

/// Enables the timer and starts the first check, if possible. Returns the instructions for the user.
pub fn enable(store: &Store, name: &str) -> anyhow::Result<String> {
    let [timer, service] = units(name);
    if has_timer(store, name) {
        systemctl(&["enable", "--now", &timer])?;
        systemctl(&["start", "--no-block", &service])?;
        return Ok(format!(
            "The timer is enabled, and starts a backup now if one is due. `journalctl -u {service}` shows its runs."
        ));
    }
    // To cron, a percent sign ends the command.
    let [program, state] =
        [&std::env::current_exe()?, &store.directory].map(|path| quoted(path).replace('%', r"\%"));
    Ok(format!(
        "Add this line with `crontab -e`. It starts a backup whenever one is due:\n\
         */15 * * * * {program} backup run {name} --if-due --state {state}"
    ))
}

/// Disables the timer, and stops its run.
pub fn disable(store: &Store, name: &str) -> anyhow::Result<()> {
    let [timer, service] = units(name);
    if has_timer(store, name) {
        systemctl(&["disable", "--now", &timer])?;
        systemctl(&["stop", &service])?;
    }
    Ok(())
}
