//! Prints S3 keys as the configuration of a client. Standard output gets nothing else, so that it can be
//! evaluated or appended to a file.

use quorumfs_api::access::S3Credentials;
use quorumfs_api_client::Node;
use quorumfs_local::output::{printable, quoted, say, say_aside};

use super::S3Format;

/// Without an endpoint, clients would send their requests and data to Amazon. This name never resolves (RFC
/// 2606).
const NO_ENDPOINT: &str = "https://s3-is-off.invalid";

/// Prints the `keys` that `node` has returned.
pub fn print(node: &Node, keys: &S3Credentials, format: S3Format) -> anyhow::Result<()> {
    let id = &*keys.access_key_id;
    let secret = &*keys.secret_access_key;
    let region = &*keys.region;
    let endpoint = keys.endpoint.as_deref().unwrap_or_else(|| {
        say_aside!(
            "this node does not serve S3, so the endpoint is a placeholder; set `s3 = \"HOST:PORT\"` in its config file, \
             restart it, and run `quorumfs token s3 {id}`"
        );
        NO_ENDPOINT
    });
    let ca = node.ca_file.as_ref().map(std::path::absolute).transpose()?;
    let ca = ca.map(|file| file.display().to_string()).unwrap_or_default();
    let aws = [
        ("aws_access_key_id", id),
        ("aws_secret_access_key", secret),
        ("endpoint_url", endpoint),
        ("region", region),
        ("ca_bundle", ca.as_str()),
    ];
    let rclone = [
        ("type", "s3"),
        ("provider", "Other"),
        ("access_key_id", id),
        ("secret_access_key", secret),
        ("endpoint", endpoint),
    ];
    match format {
        S3Format::Aws => section("profile quorumfs", &aws),
        S3Format::Rclone => {
            section("quorumfs", &rclone);
            if !ca.is_empty() {
                say!("# Run rclone with --ca-cert {}", quoted(&ca));
            }
        }
        S3Format::Env => {
            export(
                "AWS",
                &aws.map(|(name, value)| (name.trim_start_matches("aws_"), value)),
            );
            export("RCLONE_CONFIG_QUORUMFS", &rclone);
            export("RCLONE", &[("ca_cert", ca.as_str())]);
            if !ca.is_empty() {
                say!("# If rclone fails with LoadCustomCABundleError, unset AWS_CA_BUNDLE for it.");
            }
        }
    }
    Ok(())
}

fn section(title: &str, settings: &[(&str, &str)]) {
    say!("[{title}]");
    for (name, value) in settings.iter().filter(|(_, value)| !value.is_empty()) {
        say!("{name} = {}", printable(value));
    }
}

fn export(prefix: &str, settings: &[(&str, &str)]) {
    for (name, value) in settings.iter().filter(|(_, value)| !value.is_empty()) {
        say!("export {prefix}_{}={}", name.to_uppercase(), quoted(value));
    }
}
