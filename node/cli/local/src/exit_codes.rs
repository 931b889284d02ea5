//! The exit codes of `quorumfs`, on which scripts rely.

/// Exit code if the cluster works but something needs attention.
pub const ATTENTION: u8 = 1;

/// Exit code if the command failed or the cluster is unavailable.
pub const FAILED: u8 = 2;

/// Returns [`ATTENTION`] if the command has found a problem, and otherwise success.
pub fn attention_if(has_problem: bool) -> std::process::ExitCode {
    if has_problem { ATTENTION } else { 0 }.into()
}
