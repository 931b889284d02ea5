//! The arguments of `quorumfs init`, `invite` and `join`. None of them is a secret, because every local user can see them.

use std::net::IpAddr;
use std::path::PathBuf;

use clap::{Args, value_parser};

#[derive(Debug, Args)]
pub struct InitArgs {
    /// Names or IP addresses of the nodes. If this machine is not among them, it is added.
    #[arg(value_name = "HOST", value_parser = host)]
    pub hosts: Vec<String>,
    /// Also invite this machine, as a node that votes but normally stores no file data.
    #[arg(long, value_name = "HOST", value_parser = host)]
    pub witness: Vec<String>,
    /// The port on which all nodes serve each other and the mounts.
    #[arg(long, value_name = "PORT", default_value_t = 3030, value_parser = value_parser!(u16).range(1024..))]
    pub grpc_port: u16,
    #[command(flatten)]
    pub options: NodeOptions,
}

/// The settings that each node chooses for itself.
#[derive(Debug, Args)]
pub struct NodeOptions {
    /// This node's port for the dashboard, this command and the REST API.
    #[arg(long, value_name = "PORT", default_value_t = 8081, value_parser = value_parser!(u16).range(1024..))]
    pub http_port: u16,
    /// Also serve S3 on this node, on this port.
    #[arg(long, value_name = "PORT", value_parser = value_parser!(u16).range(1024..))]
    pub s3_port: Option<u16>,
    /// Name of this node's room, rack or site.
    #[arg(long, value_name = "NAME")]
    pub zone: Option<String>,
}

#[derive(Debug, Args)]
pub struct InviteArgs {
    /// The name or IP address by which others reach the new node. With --mount, any label.
    #[arg(value_name = "HOST")]
    pub name: String,
    /// Invite a node that votes but normally stores no file data.
    #[arg(long, conflicts_with = "mount")]
    pub witness: bool,
    /// Directory of the CA, if `quorumfs tls init` created it.
    #[arg(long, value_name = "DIR", default_value = crate::settings::CA_DIRECTORY, conflicts_with = "mount")]
    pub ca_dir: PathBuf,
    /// Invite a machine that mounts the filesystem. This works on any node.
    #[arg(long)]
    pub mount: bool,
    /// Confine the mount to this directory. For a mount that may write, it is created if necessary.
    #[arg(long, requires = "mount", conflicts_with_all = ["witness", "ca_dir"])]
    pub directory: Option<String>,
    /// What the mount may do [default: write].
    #[arg(long, requires = "mount", conflicts_with_all = ["witness", "ca_dir"], value_parser = ["read", "write"])]
    pub scope: Option<String>,
    /// The owner of everything that the mount creates.
    #[arg(long, requires = "mount", conflicts_with_all = ["witness", "ca_dir"], value_name = "UID:GID")]
    pub owner: Option<String>,
    /// Number of days until the mount's token expires. By default, it never expires.
    #[arg(long, requires = "mount", conflicts_with_all = ["witness", "ca_dir"], value_name = "DAYS")]
    pub valid_days: Option<u32>,
}

#[derive(Debug, Args)]
pub struct JoinArgs {
    /// Where to mount the filesystem, if the invitation is for a mount.
    #[arg(conflicts_with_all = ["http_port", "s3_port", "zone"])]
    pub directory: Option<String>,
    /// Honour setuid and setgid bits in the mount. Any client that can write to it can then become root on this machine.
    #[arg(long, requires = "directory")]
    pub suid: bool,
    /// Honour device files in the mount, with the same risk.
    #[arg(long, requires = "directory")]
    pub dev: bool,
    #[command(flatten)]
    pub options: NodeOptions,
}

/// Returns the one spelling of a host name or IP address that certificates, file names and settings use.
pub fn host(text: &str) -> Result<String, &'static str> {
    let name = text.trim_end_matches('.').to_ascii_lowercase();
    let is_label = |label: &str| {
        let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'-' | b'_');
        (1..64).contains(&label.len()) && label.bytes().all(is_allowed) && label.trim_matches('-') == label
    };
    let is_numeric = name.bytes().all(|byte| byte.is_ascii_digit() || byte == b'.');
    match text.trim_matches(['[', ']']).parse::<IpAddr>() {
        Ok(address) if address.is_unspecified() => {
            Err("other machines cannot connect to this address; give the machine's own")
        }
        Ok(address) => Ok(address.to_string()),
        // The certificate NAME.pem would have the file name of the CA's certificate, or of a key.
        Err(_) if name == "ca" || name.ends_with("-key") => {
            Err("this name is reserved; give the full domain name or the IP address")
        }
        Err(_) if name.len() <= 240 && !is_numeric && name.split('.').all(is_label) => Ok(name),
        Err(_) => Err("expected a host name or an IP address, without a port"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_host_has_one_spelling_and_never_names_the_files_of_the_ca() {
        assert_eq!(host("B.example.org.").unwrap(), "b.example.org");
        assert_eq!(host("[fd00:0::1]").unwrap(), "fd00::1");
        for text in [
            "",
            "CA",
            "ca-key",
            "../ca",
            "b:3030",
            "a,b",
            "0.0.0.0",
            "10.0.0.256",
        ] {
            assert!(host(text).is_err(), "{text}");
        }
    }
}
