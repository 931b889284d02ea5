//! The `quorumfs-node` binary: parses arguments, sets up logging and signal handling, and runs the server.

use std::ffi::OsString;
use std::io::{IsTerminal as _, Write as _};
use std::os::unix::process::CommandExt as _;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::resource::{Resource, getrlimit, setrlimit};
use nix::sys::signal::{SigHandler, Signal};
use quorumfs_node::server::{self, Listeners, StartAgain};
use quorumfs_node_cluster::config::{Config, ConfigError, RecoverSettings, Settings};
use quorumfs_node_cluster::logging::Limited;
use quorumfs_node_cluster::membership::recover::{Consent, NewerHistory, recover, rejoin};
use quorumfs_node_storage::private_files;
use sd_notify::NotifyState;
use tokio::signal::unix::{SignalKind, signal};
use tracing::{error, info, warn};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;

/// The exit code for invalid settings, the same as clap's for unknown flags.
const EXIT_USAGE: u8 = 2;

/// The subcommand that runs a manual recovery instead of a node.
const RECOVER: &str = "recover";

/// Interval at which a starting node checks whether its name and address exist.
const NETWORK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Maximum time to wait for background tasks after the server has stopped.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(3);

/// Idle timeout of blocking threads. Tokio uses idle threads in rotation, so with its default of 10 s, one
/// blocking task per second would keep ten threads alive.
const BLOCKING_THREAD_IDLE_MAX: Duration = Duration::from_millis(200);

/// A command makes a few hundred small allocations, often freed on another thread. With mimalloc, a `mkdir`
/// on three nodes uses 6 % less CPU time than with glibc's allocator (jemalloc saves 3 %), and memory use
/// after 600 MiB of writes is the same.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Lets the allocator keep free memory for ten seconds instead of one. During a long write it would otherwise
/// return the buffers of chunks to the kernel and fault them in again all the time, which takes a tenth of
/// the CPU time.
fn keep_free_memory_longer() {
    // SAFETY: no other thread exists yet. The call only sets a number.
    unsafe { libmimalloc_sys::mi_option_set(libmimalloc_sys::mi_option_purge_delay, 10_000) };
}

/// mimalloc has disabled huge pages for the whole process. This permits them where the pool of chunk buffers
/// requests them. Linux refuses that before 6.18, which only costs speed.
fn permit_requested_huge_pages() {
    use nix::libc;

    const EXCEPT_ADVISED: libc::c_ulong = 2;
    // SAFETY: the call only sets a flag of the process.
    unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1_u64, EXCEPT_ADVISED, 0_u64, 0_u64) };
}

fn main() -> ExitCode {
    keep_free_memory_longer();
    permit_requested_huge_pages();
    // After a restart through /proc/self/exe, ps(1) and the journal would call the process "exe".
    let _ = nix::sys::prctl::set_name(c"quorumfs-node");
    private_files::keep_new_files_private();
    let mut arguments: Vec<OsString> = std::env::args_os().collect();
    if arguments.get(1).is_some_and(|first| first == RECOVER) {
        arguments.remove(1);
        return run_recovery(parse(arguments));
    }
    let settings: Settings = parse(arguments.clone());
    if settings.check {
        return check(settings);
    }
    let config = match wait_for_network(&arguments) {
        Ok(config) => config,
        Err(error) => return usage(&error),
    };
    tracing_subscriber::registry()
        .with(tracing_subscriber::EnvFilter::new(&config.log))
        .with(Limited::default())
        .with(
            tracing_subscriber::fmt::layer()
                .fmt_fields(quorumfs_text::LogFields)
                .with_ansi(std::io::stderr().is_terminal())
                .with_writer(std::io::stderr),
        )
        .init();
    quorumfs_runtime::log_panics();
    raise_open_files_limit();
    match run(config) {
        Ok(()) => ExitCode::SUCCESS,
        Err(again) if again.is::<StartAgain>() => {
            error!("{again:#}");
            // Re-execute in the same process, so that no service manager is needed. The exec closes all open
            // files.
            let mut command = std::process::Command::new("/proc/self/exe");
            let failed = command.arg0(&arguments[0]).args(&arguments[1..]).exec();
            error!(%failed, "cannot restart");
            ExitCode::FAILURE
        }
        Err(failed) => {
            // The log also goes to standard error, so print the error only once.
            if tracing::enabled!(tracing::Level::ERROR) {
                error!("{failed:#}")
            } else {
                eprintln!("quorumfs-node: {failed:#}")
            }
            ExitCode::FAILURE
        }
    }
}

/// Reads the settings, and waits until their names resolve and this machine has their addresses.
fn wait_for_network(arguments: &[OsString]) -> Result<Config, ConfigError> {
    // SIGHUP does not end a running node either.
    // SAFETY: no handler is installed.
    let _ = unsafe { nix::sys::signal::signal(Signal::SIGHUP, SigHandler::SigIgn) };
    let mut reported = String::new();
    loop {
        let reason = match parse::<Settings>(arguments.to_vec()).resolve() {
            Ok(config) => match Listeners::missing_address(&config) {
                Some(address) => format!("this machine does not have the address {address}"),
                None => return Ok(config),
            },
            Err(error @ ConfigError::Unresolved { .. }) => error.to_string(),
            Err(mistake) => return Err(mistake),
        };
        if reason != reported {
            eprintln!("quorumfs-node: {reason}; waiting for the network. If it is up, correct the settings");
            // The boot must not wait, because the name server may be a later service of this machine.
            tell_service_manager(NotifyState::Ready);
            reported = reason;
        }
        std::thread::sleep(NETWORK_CHECK_INTERVAL);
    }
}

/// Writes `text` to standard output. A reader that has gone, as after `| head -1`, is not an error.
fn print(text: &str) -> ExitCode {
    let mut output = std::io::stdout();
    match output.write_all(text.as_bytes()).and_then(|()| output.flush()) {
        Err(error) if error.kind() != std::io::ErrorKind::BrokenPipe => {
            eprintln!("quorumfs-node: the command succeeded, but its output cannot be written: {error}");
            ExitCode::FAILURE
        }
        _ => ExitCode::SUCCESS,
    }
}

/// Parses the command line, or prints the help, the version or the mistake and exits.
fn parse<T: clap::Parser>(arguments: Vec<OsString>) -> T {
    let matches = T::command()
        .version(quorumfs_macros::version!())
        .try_get_matches_from(arguments);
    matches
        .and_then(|matches| T::from_arg_matches(&matches))
        .unwrap_or_else(|error| {
            if error.use_stderr() {
                error.exit()
            }
            std::process::exit((print(&error.to_string()) != ExitCode::SUCCESS).into())
        })
}

fn usage(error: &dyn std::fmt::Display) -> ExitCode {
    eprintln!("quorumfs-node: {error}");
    ExitCode::from(EXIT_USAGE)
}

/// Runs `quorumfs-node --check`. `quorumfs doctor` parses its output.
fn check(settings: Settings) -> ExitCode {
    let config = match settings.resolve() {
        Ok(config) => config,
        Err(error) => return usage(&error),
    };
    if let Err(error) = server::check(&config) {
        return usage(&format!("{error:#}"));
    }
    let mut ports = vec![
        ("gRPC", config.grpc, config.listen_grpc),
        ("HTTP", config.http, config.listen_http),
    ];
    ports.extend(config.s3.map(|s3| ("S3", s3.address, s3.listen)));
    let lines = ports
        .iter()
        .map(|(what, address, listen)| format!("{what} {address} listens on {listen}\n"));
    print(&String::from_iter(lines))
}

/// Runs `quorumfs-node recover`: see [`RecoverSettings`].
fn run_recovery(settings: RecoverSettings) -> ExitCode {
    if settings.node.check {
        return check(settings.node);
    }
    let config = match settings.node.resolve() {
        Ok(config) => config,
        Err(error) => return usage(&error),
    };
    let consent = if settings.accept_loss {
        Consent::AcceptLoss
    } else {
        Consent::Look
    };
    let newer = if settings.discard_history {
        NewerHistory::Discard
    } else {
        NewerHistory::Keep
    };
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build();
    let done = runtime.context("cannot start the runtime").and_then(|runtime| {
        if settings.rejoin {
            runtime.block_on(rejoin(&config, newer))
        } else {
            runtime.block_on(recover(&config, consent))
        }
    });
    match done {
        Ok(report) => print(&report),
        Err(refused) => {
            eprintln!("quorumfs-node recover: {refused:#}");
            ExitCode::FAILURE
        }
    }
}

fn run(config: Config) -> anyhow::Result<()> {
    let mut runtime = tokio::runtime::Builder::new_multi_thread();
    // A call is a chain of short tasks; moving it from one thread to another costs a context switch. Half the
    // cores leave enough for the other work (the log, the chunk store, other programs). tokio's own
    // TOKIO_WORKER_THREADS overrides this.
    if std::env::var_os("TOKIO_WORKER_THREADS").is_none() {
        let cores = std::thread::available_parallelism().map_or(2, std::num::NonZero::get);
        runtime.worker_threads((cores / 2).max(1));
    }
    // The allocator keeps memory per thread, so the threads created by a burst of blocking work should exit
    // soon.
    runtime.thread_keep_alive(BLOCKING_THREAD_IDLE_MAX);
    let runtime = runtime.enable_all().build().context("cannot start the runtime")?;
    let ended = runtime.block_on(run_until_told(config));
    // Wait only briefly for long blocking work, such as a scan of all chunks or a log write that waits for
    // space. Abandoning it is as safe as a crash.
    runtime.shutdown_timeout(SHUTDOWN_TIMEOUT);
    ended
}

/// Raises the soft limit on open files, because connections, log files and segments can exceed the
/// usual 1024. That default exists only for select(2), which the node does not use.
fn raise_open_files_limit() {
    let raised = getrlimit(Resource::RLIMIT_NOFILE)
        .and_then(|(_, hard)| setrlimit(Resource::RLIMIT_NOFILE, hard, hard));
    if let Err(errno) = raised {
        warn!(%errno, "cannot raise the limit of open files");
    }
}

async fn run_until_told(mut config: Config) -> anyhow::Result<()> {
    config.has_machine = true;
    let (files_max, _) = getrlimit(Resource::RLIMIT_NOFILE).context("cannot read the limit of open files")?;
    let listeners = Listeners::bind(&config).await?.within(files_max);
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    let mut hangup = signal(SignalKind::hangup()).context("cannot listen for SIGHUP")?;
    let shutdown = async move {
        loop {
            tokio::select! {
                _ = terminate.recv() => break,
                _ = interrupt.recv() => break,
                // SIGHUP arrives when a terminal closes, or when an administrator expects a configuration
                // reload.
                _ = hangup.recv() => info!("SIGHUP is ignored; restart the node to apply new settings"),
            }
        }
        tell_service_manager(NotifyState::Stopping);
    };
    // Report readiness as soon as the ports are open. A node that is still waiting for its peers says so in
    // `/status`.
    tell_service_manager(NotifyState::Ready);
    server::serve(config, listeners, Box::pin(shutdown)).await
}

/// Notifies systemd, if it started this process (sd_notify(3)).
fn tell_service_manager(state: NotifyState<'_>) {
    if let Err(error) = sd_notify::notify(&[state]) {
        warn!(%error, "cannot notify the service manager");
    }
}
