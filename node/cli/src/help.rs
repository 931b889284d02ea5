//! Lays out `quorumfs --help`: the commands in groups, and examples for the common ones.
//!
//! Clap lists subcommands in one block, so the groups are rendered into its template. Tests keep both tables
//! complete and valid.

use clap::{Command, CommandFactory as _};

use crate::arguments::Arguments;

/// Every command, under its heading.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Set up", &["init", "invite", "join", "leave", "doctor"]),
    (
        "Monitor and check",
        &["status", "top", "verify", "audit", "webhook", "debug", "bench"],
    ),
    (
        "Files",
        &["ls", "du", "get", "put", "rm", "sync", "share", "quota"],
    ),
    (
        "Snapshots and backups",
        &["snapshot", "history", "restore", "backup"],
    ),
    (
        "Nodes, disks and mounts",
        &["members", "layout", "disk", "machines", "mounts", "settings"],
    ),
    ("Access", &["user", "group", "token", "public", "tls", "stolen"]),
    (
        "Integration",
        &["volume", "volume-plugin", "kubernetes", "completions", "man"],
    ),
];

/// Each example appears in the help of the command that it runs.
const EXAMPLES: [&str; 43] = [
    "init a b c",
    "init a b --witness c",
    "invite d",
    "invite laptop --mount --directory projects",
    "invite laptop --user anna",
    "invite worker1 --volumes",
    "join",
    "join /mnt/shared",
    "status --node a:8081 --tls-ca ca.pem --token-file admin-token",
    "ls -l projects",
    "du projects",
    "get projects/plan.odt .",
    "put plan.odt projects/",
    "rm -r projects/drafts",
    "sync /mnt/shared",
    "share projects/plan.odt --expires 2d",
    "share projects/inbox --upload 10GiB",
    "quota set projects --bytes 100GiB",
    "snapshot create before-upgrade",
    "snapshot send before-upgrade --to /backup/shared",
    "history projects/plan.odt",
    "restore projects/plan.odt",
    "restore projects --at 14:30 --dry-run",
    "backup add vault --every 1d",
    "backup init /backup/shared",
    "backup run vault --limit-rate 5MB",
    "backup run cloud -- restic backup .",
    "backup restore /backup/shared",
    "members maintenance 2 --for 4h",
    "members remove 4",
    "layout wait",
    "settings eviction_s=30",
    "disk add /mnt/disk1",
    "disk drain /mnt/disk1 --wait",
    "user add anna --group office --quota 100GiB",
    "user remove anna --links-to ben",
    "group add office --directory office",
    "token create desk --mount --directory projects",
    "token create backups --s3",
    "public add apps/media",
    "stolen laptop --at 14:30",
    "verify projects/plan.odt",
    "kubernetes manifest --snapshots",
];

/// Returns the definition of the command line, with its help.
pub fn command(version: &'static str) -> Command {
    let command = Arguments::command().version(version);
    let template = template(&command);
    command
        .help_template(template)
        .mut_subcommands(|command| with_examples(command, ""))
}

fn template(command: &Command) -> String {
    let header = command.get_styles().get_header();
    let mut text = String::from("{about-with-newline}\n{usage-heading} {usage}\n\n");
    for (heading, names) in GROUPS {
        let rows = names.iter().filter_map(|name| {
            let about = command.find_subcommand(name)?.get_about()?;
            Some(Command::new(name).about(about.clone()))
        });
        let rows = Command::new("")
            .subcommands(rows)
            .disable_help_subcommand(true)
            .max_term_width(100)
            .help_template("{subcommands}")
            .render_help();
        text += &format!("{header}{heading}:{header:#}\n{}\n", rows.ansi());
    }
    text + &format!(
        "{header}Options of every command:{header:#}\n{{options}}\n\n\
         `quorumfs help COMMAND` describes a command and its own options."
    )
}

/// Adds the examples to `command` and its subcommands. `parents` are the words before its name, each followed
/// by a space.
fn with_examples(command: Command, parents: &str) -> Command {
    let words = format!("{parents}{} ", command.get_name());
    let command = command.mut_subcommands(|command| with_examples(command, &words));
    let lines: String = EXAMPLES
        .iter()
        .filter(|example| format!("{example} ").starts_with(&words))
        .map(|example| format!("\n  quorumfs {example}"))
        .collect();
    if lines.is_empty() {
        return command;
    }
    let header = *command.get_styles().get_header();
    command.after_help(format!("{header}Examples:{header:#}{lines}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn help(words: &str) -> String {
        let line = format!("quorumfs {words} --help");
        let parsed = command("0").try_get_matches_from(line.split_whitespace());
        parsed.unwrap_err().to_string()
    }

    #[test]
    fn every_command_is_listed_once() {
        let help = help("");
        for command in Arguments::command().get_subcommands() {
            let row = format!("\n  {} ", command.get_name());
            assert_eq!(help.matches(&row).count(), 1, "{row} in {help}");
        }
    }

    #[test]
    fn examples_parse() {
        for example in EXAMPLES {
            let words = ["quorumfs"].into_iter().chain(example.split(' '));
            command("0").try_get_matches_from(words).expect(example);
        }
    }

    #[test]
    fn own_options_come_first() {
        let help = help("restore");
        let parts = [
            "--dry-run",
            "Connection options:",
            "--node",
            "--tls-key",
            "Examples:",
        ];
        assert!(
            parts.map(|part| help.find(part).expect(part)).is_sorted(),
            "{help}"
        );
    }
}
