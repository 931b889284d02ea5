//! `quorumfs`, the command-line client for administering a cluster and accessing its files through any node's
//! REST API.
//!
//! `arguments` defines the command line and `node` is the HTTP client; most other modules implement one
//! subcommand. The client relies only on the public HTTP API (`GET /openapi.json`), not on a node's
//! internals, and must also work with nodes of earlier releases.

#![deny(clippy::print_stdout, clippy::print_stderr, reason = "see `output`")]

mod arguments;
mod audit;
mod backup;
mod bench;
mod bundle;
mod client;
mod cluster_settings;
mod credentials;
mod disk;
mod doctor;
mod durability;
mod file_errors;
mod files;
mod help;
mod jobs;
mod layout;
mod listing;
mod local_paths;
mod local_time;
mod members;
mod mounts;
mod node;
mod older_nodes;
mod omissions;
mod output;
mod programs;
mod progress;
mod public;
mod quota;
mod s3_keys;
mod settings;
mod setup;
mod share;
mod snapshot;
mod status;
mod stolen;
mod tar_members;
mod temporary_mount;
mod tls;
mod token;
mod top;
mod undo;
mod verify;
mod volumes;
mod webhook;

use std::io::Write as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use clap::FromArgMatches as _;

use arguments::{Arguments, Command, DebugAction, WebhookAction, reject_empty_values};
use node::Node;
use output::complain;

const VERSION: &str = quorumfs_macros::version!();

/// Exit code if the cluster works but something needs attention.
const ATTENTION: u8 = 1;
/// Exit code if the command failed or the cluster is unavailable.
const FAILED: u8 = 2;

fn main() -> ExitCode {
    let result = parse_and_run();
    // The runtime would flush too, but ignore a failure.
    let flushed = std::io::stdout().flush().context("cannot write the output");
    match (result, flushed) {
        (Err(error), _) | (_, Err(error)) if !is_closed_pipe(&error) => {
            complain!("{error:#}");
            ExitCode::from(FAILED)
        }
        (result, _) => result.unwrap_or(ExitCode::SUCCESS),
    }
}

fn parse() -> Result<Arguments, clap::Error> {
    let mut command = help::command(VERSION);
    let matches = command.try_get_matches_from_mut(std::env::args_os())?;
    reject_empty_values(&command, &matches)?;
    Arguments::from_arg_matches(&matches)
}

fn parse_and_run() -> anyhow::Result<ExitCode> {
    let arguments = match parse() {
        Ok(arguments) => arguments,
        Err(help) if !help.use_stderr() => {
            help.print().context("cannot write the output")?;
            return Ok(ExitCode::SUCCESS);
        }
        // Sanitize the message: it quotes an argument, which may be a shell-expanded file name with control
        // characters.
        Err(error) if std::env::args_os().any(|word| word.to_string_lossy().contains(char::is_control)) => {
            anyhow::bail!("{error}")
        }
        Err(error) => error.exit(),
    };
    // The volume plugin's threads use the arguments until the process ends.
    run(Box::leak(Box::new(arguments)))
}

/// Whether the process reading the output has exited, as `head` does.
fn is_closed_pipe(error: &anyhow::Error) -> bool {
    let cause = error.downcast_ref::<std::io::Error>();
    cause.is_some_and(|error| error.kind() == std::io::ErrorKind::BrokenPipe)
}

fn run(arguments: &'static Arguments) -> anyhow::Result<ExitCode> {
    let (node, json) = (|| Node::of(arguments), arguments.json);
    match &arguments.command {
        Command::Status if client::has_only_mounts(arguments) => return Ok(client::status(json)),
        Command::History { path } if client::has_only_mounts(arguments) => {
            return client::history::show(path, json).map(|()| ExitCode::SUCCESS);
        }
        Command::Du { directory, .. } if client::has_only_mounts(arguments) => {
            return client::usage::show(directory, json);
        }
        _ => {}
    }
    local_paths::check(&arguments.command, node)?;
    match &arguments.command {
        Command::Init(wanted) => setup::init::run(arguments, wanted)?,
        Command::Invite(wanted) => setup::invite::run(arguments, wanted)?,
        Command::Join(wanted) => setup::join::run(arguments, wanted)?,
        Command::Leave(wanted) => setup::leave::run(arguments, wanted)?,
        Command::Status => return status::show(&node()?, json),
        Command::Members { action } => members::run(&node()?, action.as_ref(), json)?,
        Command::Layout { action } => layout::run(&node()?, action.as_ref(), json)?,
        Command::Disk { action } => disk::run(arguments, action.as_ref())?,
        Command::Quota { action } => quota::run(&node()?, action, json)?,
        Command::Public { action } => public::run(&node()?, action.as_ref(), json)?,
        Command::Settings { changes } => cluster_settings::run(&node()?, changes, json)?,
        Command::Durability(change) => durability::run(&node()?, change, json)?,
        Command::Mounts { selection, action } => mounts::run(&node()?, selection.all, action.as_ref(), json)?,
        Command::Token { action } => token::run(&node()?, action, json)?,
        Command::Tls(options) => tls::run(arguments, options)?,
        Command::Stolen(wanted) => return stolen::run(arguments, wanted),
        Command::Verify { path } => return verify::run(&node()?, path, json),
        Command::Ls(wanted) => listing::list(&node()?, wanted, json)?,
        Command::Du { directory, fresh } => listing::usage(&node()?, directory, *fresh, json)?,
        Command::Get { path, file } => files::get(&node()?, path, file.as_deref())?,
        Command::Put { file, path } => files::put(&node()?, file, path)?,
        Command::Share(wanted) => share::run(&node()?, wanted, json)?,
        Command::Rm { paths, recursive } => files::remove(&node()?, paths, *recursive)?,
        Command::Snapshot { action } => return snapshot::run(node, action.as_ref(), json),
        Command::Backup(wanted) => return jobs::run(arguments, wanted),
        Command::History { path } => undo::history(&node()?, path, json)?,
        Command::Restore(options) => undo::restore(&node()?, options, json)?,
        Command::Top { mount, interval } => {
            return top::run(arguments, mount.as_deref(), Duration::from_secs_f64(*interval));
        }
        Command::Audit { last } => return audit::run(&node()?, *last, json),
        Command::Webhook {
            action: WebhookAction::Test,
        } => webhook::test(&node()?, json)?,
        Command::Doctor => return doctor::run(&arguments.config, json),
        Command::Bench {
            directory,
            time,
            size,
        } => bench::run(directory, Duration::from_secs_f64(*time), (*size).into(), json)?,
        Command::Debug {
            action: DebugAction::Bundle { file },
        } => bundle::write(&node()?, &arguments.config, file)?,
        Command::VolumePlugin(options) => volumes::run(arguments, options)?,
        Command::Kubernetes { action } => volumes::kubernetes::run(action),
        Command::Completions { shell } => {
            // Generate into a buffer, because `generate` panics on write errors.
            let mut script = Vec::new();
            clap_complete::generate(*shell, &mut help::command(VERSION), "quorumfs", &mut script);
            std::io::stdout().write_all(&script)?;
        }
        Command::Man { dir: Some(dir) } => {
            let written = clap_mangen::generate_to(help::command(VERSION), dir);
            written.with_context(|| format!("cannot write into {}", dir.display()))?;
        }
        Command::Man { dir: None } => {
            clap_mangen::Man::new(help::command(VERSION).disable_help_subcommand(true))
                .render(&mut std::io::stdout())?;
        }
    }
    Ok(ExitCode::SUCCESS)
}
