//! The `quorumfs-mount` binary, which also serves as the helpers `mount.quorumfs` and `umount.fuse.quorumfs`.
//!
//! Checks that do not need the cluster run in the foreground. The process then moves into the background, and
//! the command returns when the mount is usable. Exit codes follow mount(8): 0 for success, 1 for wrong usage
//! or missing permission, 32 for failure.

use std::fs::File;
use std::io::{self, Write as _};
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context as _;
use quorumfs_mount::connection_settings::Contact;
use quorumfs_mount::daemon::{self, Readiness, Side};
use quorumfs_mount::guard::{Guard, Role};
use quorumfs_mount::mountpoint::{MountPoint, MountPointError};
use quorumfs_mount::options::{MountRequest, Usage};
use quorumfs_mount::restart::Restarts;
use quorumfs_mount::serve::{recover, serve};
use quorumfs_mount::unmount::{UnmountRequest, remount};
use quorumfs_mount::{sync_listener, systemd};
use syslog_tracing::{Facility, Options, Syslog};
use tracing_subscriber::EnvFilter;

const VERSION: &str = quorumfs_macros::version!();

const EXIT_USAGE: u8 = 1;
const EXIT_MOUNT_FAILED: u8 = 32;

/// The environment variable with a log filter, in the syntax of tracing-subscriber.
const LOG_VARIABLE: &str = "QUORUMFS_LOG";

/// Maximum number of glibc malloc arenas. The default is eight per core, and arenas do not share free memory,
/// which is wasteful for chunks that are allocated on one thread and freed on another. With 200 MiB in use,
/// the process took 350 MiB by default, 275 with jemalloc, 290 with mimalloc, and 250 with two arenas, which
/// was also faster.
#[cfg(target_env = "gnu")]
const ARENAS_MAX: libc::c_int = 2;

fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().collect();
    if arguments.first().is_some_and(|name| name == sync_listener::NAME) {
        sync_listener::process::run();
    }
    if let Some(request) = UnmountRequest::from_arguments(&arguments, VERSION) {
        return match request {
            Ok(request) => unmount(&request),
            Err(error) if error.use_stderr() => error.exit(),
            Err(information) => print(&information.to_string()),
        };
    }
    // SAFETY: mallopt only sets a parameter of the allocator. It runs before other threads exist, and
    // overrides `MALLOC_ARENA_MAX`.
    #[cfg(target_env = "gnu")]
    unsafe {
        libc::mallopt(libc::M_ARENA_MAX, ARENAS_MAX);
    }
    let request = match MountRequest::from_arguments(arguments, VERSION) {
        Ok(request) => request,
        Err(Usage::Information(text)) => return print(&text),
        Err(Usage::Invalid(text)) => return fail(EXIT_USAGE, &text),
    };
    match run(&request) {
        Ok(exit) => exit,
        Err(error) => fail(exit_code(&error), &format!("{error:#}")),
    }
}

fn print(text: &str) -> ExitCode {
    let mut output = io::stdout();
    match output.write_all(text.as_bytes()).and_then(|()| output.flush()) {
        // A reader that has gone, as after `| head -1`, has all that it wanted.
        Err(error) if error.kind() != io::ErrorKind::BrokenPipe => {
            fail(EXIT_USAGE, &format!("cannot write to standard output: {error}"))
        }
        _ => ExitCode::SUCCESS,
    }
}

fn unmount(request: &UnmountRequest) -> ExitCode {
    let entered = request.namespace.as_deref().map_or(Ok(()), enter_mount_namespace);
    match entered.and_then(|()| request.run()) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(EXIT_MOUNT_FAILED, &format!("{error:#}")),
    }
}

fn fail(code: u8, text: &str) -> ExitCode {
    let program = std::env::args_os().next().unwrap_or_default();
    let program = Path::new(&program).file_name().unwrap_or_default();
    // The exit code reports the failure even if the message cannot be written.
    let _ = writeln!(io::stderr(), "{}: {text}", program.display());
    ExitCode::from(code)
}

fn exit_code(error: &anyhow::Error) -> u8 {
    match error.downcast_ref() {
        Some(MountPointError::NotPermitted(..)) => EXIT_USAGE,
        _ => EXIT_MOUNT_FAILED,
    }
}

fn run(request: &MountRequest) -> anyhow::Result<ExitCode> {
    if let Some(namespace) = &request.namespace {
        enter_mount_namespace(namespace)?;
    }
    if request.options.remount {
        if request.options.has_fixed_options() {
            eprintln!(
                "quorumfs-mount: a remount changes only generic flags such as ro; other options keep their values"
            );
        }
        if !request.dry_run {
            remount(&request.directory, request.options.flags, request.kept_flags)?;
        }
        return Ok(ExitCode::SUCCESS);
    }
    let contact = Contact::read(request)?;
    if let Some(queue) = request.options.recover.as_deref().filter(|_| !request.dry_run) {
        return Ok(print(&recover(request, contact, queue)?));
    }
    let log = request.options.log_file.as_deref().map(open_log).transpose()?;
    let mount_point = MountPoint::find(&request.directory, request.options.stacking)?;
    if request.dry_run {
        return Ok(ExitCode::SUCCESS);
    }
    let (mount_point, cleared) = mount_point.clear(request.options.stacking)?;
    let restarts = Restarts::new(&mount_point);
    let mut readiness = if request.foreground {
        start_logging(request, log);
        Readiness::unobserved()
    } else {
        let has_scope = systemd::leave_session(&request.source, mount_point.path()).unwrap_or_else(|error| {
            eprintln!(
                "quorumfs-mount: the mount stays in this login session, so at shutdown it may stop before the services that use it; \
                 mount it again when systemd works: {error:#}"
            );
            false
        });
        match daemon::into_background(log).context("cannot start the background process")? {
            Side::Parent(waiting) => {
                let report =
                    waiting.wait(|reason| eprintln!("quorumfs-mount: waiting for the cluster: {reason}"));
                return Ok(match report.context("cannot wait for the mount process")? {
                    Some(failure) => fail(failure.exit_code, &failure.message),
                    None => {
                        if has_scope {
                            systemd::wait_until_noticed(mount_point.path());
                        }
                        ExitCode::SUCCESS
                    }
                });
            }
            Side::Child(readiness) => {
                // Standard error is the log file now, if there is one.
                start_logging(request, None);
                readiness
            }
        }
    };
    if cleared > 0 {
        tracing::warn!(cleared, directory = %mount_point.path().display(), "removed a stale mount whose process had died");
    }
    if let Err(error) = serve_with_guard(request.clone(), mount_point, contact, restarts, &mut readiness) {
        // The command may have returned long ago, and standard error leads nowhere.
        if !request.foreground && request.options.log_file.is_none() {
            tracing::error!("{error:#}");
        }
        readiness.failed(exit_code(&error), &format!("{error:#}"));
        return Err(error);
    }
    Ok(ExitCode::SUCCESS)
}

/// Serves the mount. The guard's process runs this loop too: after a crash, it forks a guard of its own and
/// becomes the mount process.
fn serve_with_guard(
    mut request: MountRequest,
    mut mount_point: MountPoint,
    contact: Contact,
    mut restarts: Restarts,
    readiness: &mut Readiness,
) -> anyhow::Result<()> {
    loop {
        let watch = match Guard::fork().context("cannot start the guard process")? {
            Role::Mount(guard) => return serve(&request, &mount_point, contact, guard, readiness),
            Role::Guard(watch) => watch,
        };
        *readiness = Readiness::unobserved();
        let crash = watch.wait().context("cannot watch the mount process")?;
        match crash.and_then(|crash| restarts.after(&crash, request, &mount_point)) {
            Some(next) => (request, mount_point) = next,
            None => return Ok(()),
        }
    }
}

fn start_logging(request: &MountRequest, file: Option<File>) {
    let default = if request.verbose {
        "info,quorumfs_mount=debug,quorumfs_client=debug"
    } else {
        "info"
    };
    let filter = EnvFilter::try_from_env(LOG_VARIABLE).unwrap_or_else(|_| EnvFilter::new(default));
    let builder = tracing_subscriber::fmt()
        .fmt_fields(quorumfs_text::LogFields)
        .with_env_filter(filter);
    // Nobody reads the standard error of a background process. syslog(3) reaches systemd's journal, and also
    // works without it.
    let is_unheard = !request.foreground && request.options.log_file.is_none();
    let system = is_unheard.then(|| Syslog::new(c"quorumfs-mount", Options::LOG_PID, Facility::Daemon));
    match (file, system.flatten()) {
        (None, Some(system)) => builder.with_ansi(false).without_time().with_writer(system).init(),
        (Some(file), _) => builder.with_ansi(false).with_writer(file).init(),
        (None, None) => builder
            .with_ansi(std::io::IsTerminal::is_terminal(&std::io::stderr()))
            .with_writer(std::io::stderr)
            .init(),
    }
    quorumfs_runtime::log_panics();
}

fn open_log(path: &Path) -> anyhow::Result<File> {
    File::options()
        .append(true)
        .create(true)
        // The log contains names of files, so only this user may read it.
        .mode(0o600)
        .open(path)
        .with_context(|| format!("cannot open the log file {}", path.display()))
}

fn enter_mount_namespace(path: &Path) -> anyhow::Result<()> {
    let doing = || format!("cannot enter the mount namespace {}", path.display());
    let namespace = File::open(path).with_context(doing)?;
    // SAFETY: the descriptor is open; setns touches no memory of this process.
    match unsafe { libc::setns(std::os::fd::AsRawFd::as_raw_fd(&namespace), libc::CLONE_NEWNS) } {
        0 => Ok(()),
        _ => Err(std::io::Error::last_os_error()).with_context(doing),
    }
}
