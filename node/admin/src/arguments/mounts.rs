//! The arguments of `quorumfs mounts`.

use clap::Subcommand;

#[derive(Debug, Subcommand)]
pub enum MountsAction {
    /// List the mounts with their version, scope, traffic and locked files (the default).
    List,
    /// End the session of a mount, which releases its locks.
    ///
    /// Its applications get I/O errors on the files that they had locked. A mount that is still running continues with a new
    /// session; to keep it out, revoke its token.
    Evict {
        /// The session, as shown by `quorumfs mounts`.
        #[arg(value_parser = clap::builder::NonEmptyStringValueParser::new())]
        session: String,
    },
}
