//! Lays out `quorumfs --help`: the commands in groups, and examples for the common ones.
//!
//! Clap lists subcommands in one block, so the groups are rendered into its template. Tests keep both tables
//! complete and valid.

use clap::{Arg, Command, CommandFactory as _};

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
        &["snapshot", "history", "log", "restore", "backup"],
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
const EXAMPLES: [&str; 46] = [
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
    "log projects --since tuesday",
    "log --user anna --follow",
    "restore projects/plan.odt",
    "restore projects --at 14:30 --dry-run",
    "restore projects --by laptop --since 14:00",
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

/// Stands for the connection options in the help of each command.
const SEE_CONNECTION: &str = "`quorumfs help` lists the connection options, such as --node and --config.";

/// Returns the definition of the command line, with its help.
pub fn command(version: &'static str) -> Command {
    let command = Arguments::command().version(version);
    let template = template(&command);
    // Clap passes a global option only to the commands that lack it, so hidden copies take its place there.
    let connection = command.get_arguments().filter(|option| is_for_connection(option));
    let hidden = Vec::from_iter(connection.map(|option| option.clone().hide(true)));
    command
        .help_template(template)
        .mut_subcommands(|command| with_footer(command.args(hidden.clone()), ""))
}

/// Of the global options, only those of the connection have a heading.
fn is_for_connection(option: &Arg) -> bool {
    option.is_global_set() && option.get_help_heading().is_some()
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

/// Adds the examples and [`SEE_CONNECTION`] to `command` and its subcommands. `parents` are the words before
/// its name, each followed by a space.
fn with_footer(command: Command, parents: &str) -> Command {
    let words = format!("{parents}{} ", command.get_name());
    let command = command.mut_subcommands(|command| with_footer(command, &words));
    let lines: String = EXAMPLES
        .iter()
        .filter(|example| format!("{example} ").starts_with(&words))
        .map(|example| format!("\n  quorumfs {example}"))
        .collect();
    if lines.is_empty() {
        return command.after_help(SEE_CONNECTION);
    }
    let header = *command.get_styles().get_header();
    command.after_help(format!("{header}Examples:{header:#}{lines}\n\n{SEE_CONNECTION}"))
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
    fn connection_options_are_listed_once() {
        assert_eq!(help("").matches("--tls-key").count(), 1);
        for words in ["restore", "snapshot", "snapshot create"] {
            let help = help(words);
            assert!(help.contains("--json") && !help.contains("--tls-key"), "{help}");
            assert!(help.trim_end().ends_with(SEE_CONNECTION), "{help}");
        }
    }

    #[test]
    fn connection_options_work_in_every_position() {
        for line in [
            "quorumfs --node a:1 snapshot create now",
            "quorumfs snapshot --node a:1 create now",
            "quorumfs snapshot create now --node a:1",
        ] {
            let matches = command("0").try_get_matches_from(line.split(' ')).expect(line);
            assert_eq!(matches.get_one::<String>("node").expect(line), "a:1");
        }
    }
}
