//! Knows which commands only read, and which global options a command has no use for.

use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Command};

/// The commands that read what every node knows. Every list here is separated by commas.
const READING: &str = "status,top,ls,du,get,history,log,members,layout,layout wait,quota list,quota get,\
    public,public list,machines,machines list,mounts,mounts list,token list,tls status,tls list,snapshot,snapshot list,\
    snapshot show,snapshot space,snapshot exclusions,backup,backup list,debug bundle,webhook,webhook show,user,\
    user list,user export,group,group list";
/// The commands that only read if they are given no more than one of [`SHOWING`].
const SETTING: &str = "settings,snapshot settings,snapshot schedule,invite,audit";
const SHOWING: [&str; 2] = ["list", "last"];

/// The IDs of global options, each group with the commands that ignore it.
const IGNORED: [(&str, &str); 7] = [
    ("node,config,token,token_file,tls_ca,tls_cert,tls_key", OFFLINE),
    ("node,token,token_file,tls_ca,tls_cert,tls_key", LOCAL),
    ("token,token_file,tls_ca,tls_cert,tls_key", "backup init"),
    (
        "json",
        "get,put,rm,completions,man,kubernetes manifest,debug bundle",
    ),
    (
        "json",
        "user export,volume access,volume-plugin,tls init,tls node,tls mount,tls admin",
    ),
    ("days,renew,dir", "tls status,tls list,tls rotate,tls revoke"),
    ("days,renew", "tls init,tls adopt"),
];
const OFFLINE: &str = "bench,completions,man,kubernetes manifest,machines id,tls init";
/// The commands that use this machine's own node, job or invitation.
const LOCAL: &str = "init,join,leave,doctor,backup run,backup verify,backup prune";

/// The chosen command, and the arguments that were typed. Those from the environment serve many commands.
pub struct Purpose<'a> {
    words: String,
    typed: Vec<&'a Arg>,
}

impl<'a> Purpose<'a> {
    pub fn of(mut command: &'a Command, mut matches: &ArgMatches) -> Purpose<'a> {
        let mut words = Vec::new();
        while let Some((name, inner)) = matches.subcommand() {
            command = command.find_subcommand(name).unwrap_or(command);
            matches = inner;
            words.push(name);
        }
        let is_typed = |id: &&clap::Id| matches.value_source(id.as_str()) == Some(ValueSource::CommandLine);
        let find = |id: &clap::Id| command.get_arguments().find(|argument| argument.get_id() == id);
        Purpose {
            words: words.join(" "),
            typed: matches.ids().filter(is_typed).filter_map(find).collect(),
        }
    }

    fn is_in(&self, commands: &str) -> bool {
        commands.split(',').any(|words| words == self.words)
    }

    pub fn only_reads(&self) -> bool {
        let shows = |given: &&Arg| given.is_global_set() || SHOWING.contains(&given.get_id().as_str());
        self.is_in(READING) || (self.is_in(SETTING) && self.typed.iter().all(shows))
    }

    /// Returns a warning for each typed option that has no effect.
    pub fn warnings(&self) -> impl Iterator<Item = String> {
        let groups = IGNORED.iter().filter(|(_, commands)| self.is_in(commands));
        let ids = Vec::from_iter(groups.flat_map(|(ids, _)| ids.split(',')));
        let ignored = self
            .typed
            .iter()
            .filter(move |given| ids.contains(&given.get_id().as_str()));
        ignored.filter_map(|given| Some(format!("`{}` ignores --{}", self.words, given.get_long()?)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn judge(line: &str) -> (bool, Vec<String>) {
        let mut command = crate::help::command("0");
        let matches = command.try_get_matches_from_mut(format!("quorumfs {line}").split(' '));
        let purpose = Purpose::of(&command, &matches.expect(line));
        (purpose.only_reads(), purpose.warnings().collect())
    }

    #[test]
    fn listed_commands_exist() {
        let root = crate::help::command("0");
        let lists = IGNORED.iter().map(|(_, list)| *list).chain([READING, SETTING]);
        for words in lists.flat_map(|list| list.split(',')) {
            let found = words
                .split(' ')
                .try_fold(&root, |command, name| command.find_subcommand(name));
            assert!(found.is_some(), "{words}");
        }
    }

    #[test]
    fn changes_are_no_reads() {
        for line in ["status", "--json settings", "invite --list", "quota get a"] {
            assert!(judge(line).0, "{line}");
        }
        for line in ["settings eviction_s=30", "invite d", "members remove 2", "disk"] {
            assert!(!judge(line).0, "{line}");
        }
    }

    #[test]
    fn ignored_options_are_named() {
        assert_eq!(judge("--node a:1 init").1, ["`init` ignores --node"]);
        assert_eq!(
            judge("tls --days 3 status --node a:1").1,
            ["`tls status` ignores --days"]
        );
        assert!(judge("tls node a --days 3").1.is_empty());
    }
}
