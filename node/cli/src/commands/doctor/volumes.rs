//! Checks the volume plugin of a worker, and that the kubelet has found it.

use std::io::ErrorKind;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};

use quorumfs_local::output::option;
use quorumfs_runtime::processes;
use quorumfs_volumes::{
    CSI_SOCKET, Condition, DEFAULT_STATE, durable_location, mounted_volumes, problem_of_plugin,
};

use super::CheckResult::{Good, Notice, Problem};
use super::Examination;
use crate::commands::kubernetes::DEFAULT_KUBELET_DIRECTORY;

/// The socket that the registrar creates below the kubelet's directory.
const REGISTRATION: &str = "plugins_registry/quorumfs-reg.sock";
/// The directories of distributions whose kubelet is part of another program.
const BUILT_IN: [&str; 3] = [
    DEFAULT_KUBELET_DIRECTORY,
    "/var/lib/k0s/kubelet",
    "/var/snap/microk8s/common/var/lib/kubelet",
];

pub(super) fn check(found: &mut Examination) {
    let state = Path::new(DEFAULT_STATE);
    match UnixStream::connect(state.join(CSI_SOCKET)) {
        Ok(_) => match problem_of_plugin(&state.join(CSI_SOCKET)) {
            Ok(None) => {
                found.note(Good, "volumes", "the plugin is running");
                check_mounts(found, state);
            }
            Ok(Some(problem)) => found.note(Problem, "volumes", format!("the plugin cannot work: {problem}")),
            Err(error) => found.note(
                Problem,
                "volumes",
                format!("the plugin does not respond: {error:#}; run `systemctl restart quorumfs-volumes`"),
            ),
        },
        Err(error) if error.kind() == ErrorKind::PermissionDenied => return,
        Err(_) if !state.exists() && !durable_location(state).exists() => return,
        Err(_) => found.note(
            Notice,
            "volumes",
            "the plugin is not running; if containers need it, run `systemctl enable --now quorumfs-volumes`",
        ),
    }
    let Some(directory) = kubelet_directory() else {
        return;
    };
    let shown = directory.display();
    let setting = std::env::var_os("QUORUMFS_KUBELET_DIR");
    let remedy = format!(
        "apply `quorumfs kubernetes manifest {}`",
        option("--kubelet-dir", &directory)
    );
    if UnixStream::connect(directory.join(REGISTRATION)).is_ok() {
        found.note(Good, "kubelet", format!("the driver is registered in {shown}"));
    } else if setting.is_some_and(|setting| directory != setting) {
        found.note(
            Problem,
            "kubelet",
            format!("it uses {shown}, and not QUORUMFS_KUBELET_DIR; {remedy}"),
        );
    } else {
        found.note(
            Notice,
            "kubelet",
            format!("the driver is not registered in {shown}; {remedy}"),
        );
    }
}

/// A mount from before a fence, or of an earlier cluster, does not recover when the plugin does.
fn check_mounts(found: &mut Examination, state: &Path) {
    for (name, condition) in mounted_volumes(state) {
        let verdict = match condition {
            Condition::Working(_) => continue,
            Condition::Silent => Notice,
            Condition::Dead | Condition::Refused => Problem,
        };
        let text =
            format!("{name}: {condition}; if that lasts, stop all its containers, and start them again");
        found.note(verdict, "volumes", text);
    }
}

fn kubelet_directory() -> Option<PathBuf> {
    let mut commands = processes::all().ok()?.map(processes::arguments);
    let mut built_in = BUILT_IN.iter().map(PathBuf::from);
    commands
        .find_map(|command| root_dir_in(&command))
        .or_else(|| built_in.find(|directory| directory.join("plugins_registry").exists()))
}

/// Returns the directory of the kubelet, if `command` is one.
fn root_dir_in(command: &[String]) -> Option<PathBuf> {
    let mut words = command.iter().flat_map(|argument| argument.split('='));
    Path::new(words.next()?).ends_with("kubelet").then_some(())?;
    let directory = words.skip_while(|word| *word != "--root-dir").nth(1);
    Some(directory.unwrap_or(DEFAULT_KUBELET_DIRECTORY).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kubelet_directory_comes_from_its_arguments() {
        let of = |command: &str| root_dir_in(&Vec::from_iter(command.split(' ').map(String::from)));
        assert_eq!(of("/bin/kubelet --root-dir=/k"), Some("/k".into()));
        assert_eq!(of("kubelet --v=2 --root-dir /k"), Some("/k".into()));
        assert_eq!(of("kubelet"), Some(DEFAULT_KUBELET_DIRECTORY.into()));
        assert_eq!(of("less kubelet"), None);
    }
}
