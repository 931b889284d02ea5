//! The `quorumfs-sim` binary. Its code is a library, which the scenarios share.

fn main() -> std::process::ExitCode {
    quorumfs_sim::run()
}
