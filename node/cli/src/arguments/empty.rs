//! Rejects empty values. They usually come from an unset shell variable, and an empty path would mean the
//! root.

use clap::error::ErrorKind;
use clap::{ArgMatches, Command};

/// The arguments for which an empty value is harmless, or is checked by the node.
const MAY_BE_EMPTY: [&str; 6] = ["command", "mount_options", "node", "time_zone", "token", "zone"];

/// The commands in which the root grants and destroys nothing. Scripts may name it with an empty path.
const ACCEPT_EMPTY: [&str; 5] = ["du", "get", "ls", "put", "verify"];

/// Checks the values of `command` and of its chosen subcommand. A value may be empty where that is the
/// default.
pub fn reject_empty_values(command: &Command, matches: &ArgMatches) -> Result<(), clap::Error> {
    for argument in command.get_arguments() {
        let id = argument.get_id().as_str();
        let mut values = matches.try_get_raw(id).ok().flatten().into_iter().flatten();
        let is_default = argument.get_default_values().iter().any(|value| value.is_empty());
        if values.any(|value| value.is_empty()) && !is_default && !MAY_BE_EMPTY.contains(&id) {
            let name = argument
                .get_long()
                .map_or_else(|| id.to_uppercase(), |long| format!("--{long}"));
            let root = if matches!(id, "directory" | "path") {
                "; the root of the filesystem is `/`"
            } else {
                ""
            };
            let message = format!("{name} is empty: check for an unset variable{root}\n");
            return Err(clap::Error::raw(ErrorKind::InvalidValue, message));
        }
    }
    let chosen = matches
        .subcommand()
        .and_then(|(name, matches)| Some((command.find_subcommand(name)?, matches)));
    chosen
        .filter(|(command, _)| !ACCEPT_EMPTY.contains(&command.get_name()))
        .map_or(Ok(()), |(command, matches)| reject_empty_values(command, matches))
}
