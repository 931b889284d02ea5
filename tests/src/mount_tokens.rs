//! Mount tokens for tests, and mounts that are confined by them.

use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;

use serde_json::Value;

use crate::mount::MountOptions;
use crate::{Cluster, Mount, Sandbox};

/// A mount token that is ready for use.
#[derive(Debug)]
pub struct MountToken {
    /// The token ID, in hexadecimal.
    pub id: String,
    /// The file that contains its mount string.
    pub file: PathBuf,
}

impl MountToken {
    /// Creates a token from these fields of `POST /tokens`. Its directory must exist.
    #[track_caller]
    pub fn create(sandbox: &Sandbox, cluster: &Cluster, mut fields: Value) -> MountToken {
        fields["mount"] = true.into();
        let headers = [("content-type", "application/json")];
        let reply = cluster
            .http(cluster.leader())
            .post_with("/tokens", &headers, fields.to_string());
        MountToken::of(sandbox, &reply.expect(&[201]).json())
    }

    /// Stores the token in this response of `POST /tokens`.
    #[track_caller]
    pub fn of(sandbox: &Sandbox, created: &Value) -> MountToken {
        let text = |field: &str| created[field].as_str().expect("a string");
        let file = sandbox.path(format!("{}.token", text("id")));
        let opened = std::fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&file);
        writeln!(opened.expect("create a token file"), "{}", text("token")).expect("write a token file");
        MountToken {
            id: text("id").to_owned(),
            file,
        }
    }

    /// Mounts with nothing but the token and these further `options`, and with the cluster's default
    /// durability.
    #[track_caller]
    pub fn mount(&self, sandbox: &Sandbox, options: &str) -> Mount {
        let options = MountOptions {
            options: Some(format!("token-file={},{options}", self.file.display())),
            ..MountOptions::by_default()
        };
        Mount::start(sandbox, "token", options)
    }

    /// Revokes the token.
    #[track_caller]
    pub fn revoke(&self, cluster: &Cluster) {
        cluster
            .http(cluster.leader())
            .delete(&format!("/tokens/{}", self.id))
            .expect(&[200, 204]);
    }
}
