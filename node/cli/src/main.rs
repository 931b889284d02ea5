//! `quorumfs`, the command-line client for administering a cluster and accessing its files through any node's
//! REST API.
//!
//! `arguments` lists the commands, and each has its file in `commands`. They rely only on the public HTTP API
//! ([`quorumfs_api_client`]), not on a node's internals.

#![deny(
    clippy::print_stdout,
    clippy::print_stderr,
    reason = "see `quorumfs_local::output`"
)]

mod arguments;
mod commands;
mod credentials;
mod help;
mod local_accounts;
mod local_paths;
mod people_text;
mod setup;
mod values;

use std::io::Write as _;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::FromArgMatches as _;
use quorumfs_api_client::Node;
use quorumfs_local::exit_codes::{ATTENTION, FAILED};
use quorumfs_local::output::{is_unprintable, say_aside};

use arguments::{Arguments, Command, Purpose, reject_empty_values};
use commands::debug::{self, DebugAction};
use commands::{
    audit, backup, bench, completions, disk, doctor, du, get, group, history, init, invite, join, kubernetes,
    layout, leave, log, ls, machines, man, members, mounts, public, put, quota, restore, rm, settings, share,
    snapshot, status, stolen, sync, tls, token, top, undo, user, verify, volume, volume_plugin, webhook,
};

const VERSION: &str = quorumfs_macros::version!();

fn main() -> ExitCode {
    let result = parse_and_run();
    // The runtime would flush too, but ignore a failure.
    let flushed = std::io::stdout().flush().context("cannot write the output");
    match (result, flushed) {
        (Err(error), _) | (_, Err(error)) if !is_closed_pipe(&error) => {
            say_aside!("{error:#}");
            ExitCode::from(if quorumfs_backup::is_in_use(&error) {
                ATTENTION
            } else {
                FAILED
            })
        }
        (result, _) => result.unwrap_or(ExitCode::SUCCESS),
    }
}

fn parse() -> Result<Arguments, clap::Error> {
    let mut command = help::command(VERSION);
    let matches = command.try_get_matches_from_mut(std::env::args_os())?;
    reject_empty_values(&command, &matches)?;
    let mut arguments = Arguments::from_arg_matches(&matches)?;
    let purpose = Purpose::of(&command, &matches);
    purpose.warnings().for_each(|text| say_aside!("{text}"));
    let given = &arguments.connection.identity;
    if given.token.is_some() && given.token_file.is_some() {
        say_aside!("the token file is ignored, because QUORUMFS_TOKEN is set");
    }
    arguments.connection.only_reads = purpose.only_reads();
    Ok(arguments)
}

fn parse_and_run() -> anyhow::Result<ExitCode> {
    let mut arguments = match parse() {
        Ok(arguments) => arguments,
        Err(help) if !help.use_stderr() => {
            help.print().context("cannot write the output")?;
            return Ok(ExitCode::SUCCESS);
        }
        // Sanitize the message: it quotes an argument, which may be a shell-expanded file name with control
        // characters.
        Err(error) if std::env::args_os().any(|word| word.to_string_lossy().contains(is_unprintable)) => {
            anyhow::bail!("{}", error.to_string().trim_end().replace('\n', " "))
        }
        Err(error) => error.exit(),
    };
    arguments.connection.resolve_urls()?;
    // The volume plugin's threads use the arguments until the process ends.
    run(Box::leak(Box::new(arguments)))
}

/// Whether the process reading the output has exited, as `head` does.
fn is_closed_pipe(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref::<std::io::Error>();
    cause.is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
}

fn run(arguments: &'static Arguments) -> anyhow::Result<ExitCode> {
    let connection = &arguments.connection;
    let json = arguments.json;
    let node = || Node::of(connection);
    if matches!(arguments.command, Command::Status) {
        sync::name_saved_queues();
    }
    match &arguments.command {
        Command::Status if connection.has_only_mounts() => return Ok(status::show_mounts(json)),
        Command::History(wanted) if connection.has_only_mounts() => {
            return history::in_mount::show(&wanted.path, json).map(|()| ExitCode::SUCCESS);
        }
        Command::Du(wanted) if connection.has_only_mounts() => {
            return du::in_mount::show(&wanted.directory, json);
        }
        _ => {}
    }
    local_paths::check(&arguments.command, node)?;
    match &arguments.command {
        Command::Init(wanted) => {
            init::run(connection, wanted, json).map(|()| wanted.options.name_ignored())?
        }
        Command::Invite(wanted) => invite::run(connection, wanted, json)?,
        Command::Join(wanted) => {
            join::run(connection, wanted, json).map(|()| wanted.options.name_ignored())?
        }
        Command::Leave(wanted) => leave::run(connection, wanted, json)?,
        Command::Status => return status::show(&node()?, json),
        Command::Members { action } => members::run(&node()?, action.as_ref(), json)?,
        Command::Layout { action } => layout::run(&node()?, action.as_ref(), json)?,
        Command::Disk { action } => disk::run(connection, action.as_ref(), json)?,
        Command::Quota { action } => quota::run(&node()?, action, json)?,
        Command::Public { action } => public::run(&node()?, action.as_ref(), json)?,
        Command::Settings(wanted) => settings::run(&node()?, &wanted.changes, json)?,
        Command::Machines { action } => return machines::run(connection, action.as_ref(), json),
        Command::Mounts { selection, action } => mounts::run(&node()?, selection.all, action.as_ref(), json)?,
        Command::User { action } => user::run(&node()?, action.as_ref(), json)?,
        Command::Group { action } => group::run(&node()?, action.as_ref(), json)?,
        Command::Token { action } => token::run(&node()?, action, json)?,
        Command::Tls(options) => tls::run(connection, options, json)?,
        Command::Stolen(wanted) => return stolen::run(connection, wanted, json),
        Command::Verify(wanted) => return verify::run(&node()?, &wanted.path, json),
        Command::Ls(wanted) => ls::run(&node()?, wanted, json)?,
        Command::Du(wanted) => du::run(&node()?, &wanted.directory, wanted.fresh, json)?,
        Command::Get(wanted) => return get::run(&node()?, &wanted.path, wanted.file.as_deref()),
        Command::Put(wanted) => put::run(&node()?, &wanted.file, &wanted.path)?,
        Command::Share(wanted) => share::run(&node()?, wanted, json)?,
        Command::Rm(wanted) => rm::run(&node()?, wanted)?,
        Command::Snapshot { action } => return snapshot::run(node, action.as_ref(), json),
        Command::Backup(wanted) => return backup::run(connection, wanted, json),
        Command::History(wanted) => history::run(&node()?, &wanted.path, json)?,
        Command::Log(wanted) => log::run(&node()?, wanted, json)?,
        Command::Restore(options) => match &options.by {
            Some(by) => return undo::run(&node()?, options, by, json),
            None => restore::run(&node()?, options, json)?,
        },
        Command::Top(wanted) => return top::run(connection, wanted, json),
        Command::Audit(wanted) => return audit::run(&node()?, wanted.last, json),
        Command::Webhook { action } => webhook::run(&node()?, action.as_ref(), json)?,
        Command::Doctor => return doctor::run(&connection.config, json),
        Command::Sync(wanted) => sync::run(wanted)?,
        Command::Bench(wanted) => bench::run(wanted, json)?,
        // A debug bundle is useful even without a node.
        Command::Debug {
            action: DebugAction::Bundle { file },
        } => debug::write_bundle(&Node::even_on_client(connection)?, &connection.config, file)?,
        Command::Volume { action } => volume::run(&node()?, action)?,
        Command::VolumePlugin(options) => volume_plugin::run(connection, options)?,
        Command::Kubernetes { action } => kubernetes::run(action),
        Command::Completions(wanted) => completions::run(help::command(VERSION), wanted)?,
        Command::Man(wanted) => man::run(help::command(VERSION), wanted)?,
    }
    Ok(ExitCode::SUCCESS)
}
