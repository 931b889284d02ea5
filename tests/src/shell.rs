//! Ordinary shell commands, as a user would type them.

use std::process::{Command, Output, Stdio};

use crate::process::spawn;

/// A command that has not ended by then never will.
const LIMIT_SECONDS: &str = "900";

/// Defines `fails TEXT COMMAND…`, which ends a script unless the command fails and prints TEXT.
pub const FAILS: &str = r#"fails() { text=$1; shift; ! said=$("$@" 2>&1) && echo "$said" | grep -q -e "$text" || { echo "$*: $said" >&2; exit 1; }; }"#;

/// Runs `script` with `sh -e` and returns its status and output.
pub fn run(script: &str) -> Output {
    let mut command = Command::new("timeout");
    command.args(["-k", "5", LIMIT_SECONDS, "sh", "-ec", script]);
    output_of(command)
}

/// Runs a shell to its end, without input, and with messages that are not translated.
pub(crate) fn output_of(mut command: Command) -> Output {
    command
        .env("LC_ALL", "C")
        .stdin(Stdio::null())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped());
    let child = spawn(command).expect("start a shell");
    child.wait_with_output().expect("wait for a shell")
}

/// Runs `script` with `sh -e` and returns its output. Panics if it fails or writes to standard error.
#[track_caller]
pub fn shell(script: &str) -> String {
    let output = run(script);
    let errors = String::from_utf8_lossy(&output.stderr);
    let text = String::from_utf8_lossy(&output.stdout).into_owned();
    assert!(
        output.status.success() && errors.is_empty(),
        "{script}\n{}\nerrors: {errors}\noutput: {text}",
        output.status
    );
    text
}

/// Runs `script` and returns its standard error. Panics if it succeeds.
#[track_caller]
pub fn shell_fails(script: &str) -> String {
    let output = run(script);
    assert!(!output.status.success(), "{script}: succeeded");
    String::from_utf8_lossy(&output.stderr).into_owned()
}
