//! The arguments of `quorumfs token`.

use clap::Subcommand;

/// The permissions of a token. Each scope includes the preceding ones.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum ScopeArg {
    /// Read files and cluster status.
    Read,
    /// Also modify files.
    Write,
    /// Also administer the cluster.
    Admin,
}

#[derive(Debug, Subcommand)]
pub enum TokenAction {
    /// Create a token and print it. It cannot be displayed again.
    Create {
        /// A label that describes the token's purpose.
        name: String,
        /// Create a token for mounting instead of the API. Save it in a file, and mount with `-o token-file=FILE`.
        #[arg(long)]
        mount: bool,
        /// Print the token's S3 keys instead of the token; --json prints both.
        #[arg(long, value_enum, value_name = "FORMAT", num_args = 0..=1, require_equals = true)]
        #[arg(default_missing_value = "env", conflicts_with_all = ["mount", "owner"])]
        s3: Option<S3Format>,
        /// Permissions to grant. The default is read, or write with --mount or --s3.
        #[arg(long, value_enum)]
        scope: Option<ScopeArg>,
        /// Make this user and group the owner of everything that the mount creates.
        #[arg(long, value_name = "UID:GID", requires = "mount")]
        owner: Option<String>,
        /// Restrict the token to this directory tree. By default, it is unrestricted.
        #[arg(long)]
        directory: Option<String>,
        /// Number of days until the token expires. By default, it never expires.
        #[arg(long = "valid-days", value_name = "DAYS")]
        days: Option<u32>,
    },
    /// Print the S3 keys of an existing token.
    S3 {
        /// Token ID, as shown by `token list`; only for administrators. Defaults to the token that this command uses.
        id: Option<String>,
        /// The form in which to print the keys.
        #[arg(long, value_enum, default_value = "env")]
        format: S3Format,
    },
    /// List all tokens, without their secrets.
    List,
    /// Revoke tokens.
    Revoke {
        /// Token IDs, as shown by `token list`.
        #[arg(required = true)]
        ids: Vec<String>,
    },
}

/// The form in which S3 keys are printed.
#[derive(Clone, Copy, Debug, clap::ValueEnum)]
pub enum S3Format {
    /// Shell commands that set the variables of aws, the AWS SDKs and restic, and define the rclone remote `quorumfs:`.
    Env,
    /// The profile `quorumfs`, for ~/.aws/config.
    Aws,
    /// The remote `quorumfs`, for rclone.conf.
    Rclone,
}
