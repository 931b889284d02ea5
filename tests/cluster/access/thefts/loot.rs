//! Finds the secrets on a disk, and the ways in which each might read a file.
//!
//! Invariant: secrets are recognized by their form, and not by the names of files or by asking the cluster.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, BASE64_URL_SAFE_NO_PAD, Engine as _};
use memchr::memmem;
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::pasted;
use rcgen::KeyPair;
use serde_json::json;

/// The start of a P-256 key in PKCS #8, whose third byte is the length of the rest.
const KEY_START: &[u8] = b"\x30\x81\x87\x02\x01\x00\x30\x13\x06\x07\x2a\x86\x48\xce\x3d\x02\x01";
/// The basic constraints of a CA, without and with a path length.
const CA_MARKS: [&[u8]; 2] = [b"\x30\x03\x01\x01\xff", b"\x30\x06\x01\x01\xff"];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    Http,
    S3,
    Link,
    Mount,
    Backup,
    /// HTTP or a mount, with a new certificate from a CA's key.
    Forgery,
}

/// A script that prints the file if the cluster accepts the secret. It needs an empty directory.
pub struct Attempt {
    pub way: Way,
    /// Identifies the secret in a report.
    pub secret: String,
    pub script: String,
}

/// What a thief can know without a secret.
pub struct Target<'a> {
    pub nodes: &'a [String],
    /// The current CA certificates.
    pub authority: &'a str,
    pub jobs: &'a [String],
    /// The name of the file, which is in `data` and in each volume.
    pub file: &'a str,
}

#[derive(Default)]
pub struct Loot {
    /// Invitations of any kind, and mount strings.
    pub words: BTreeSet<String>,
    pub tokens: BTreeSet<String>,
    /// Each is `ID:SECRET`.
    s3_keys: BTreeSet<String>,
    links: BTreeSet<String>,
    keys: BTreeSet<Vec<u8>>,
    certificates: BTreeSet<Vec<u8>>,
}

/// Returns what follows each `start`, for as long as it has only letters, digits and bytes of `marks`.
fn after<'a>(bytes: &'a [u8], start: &str, marks: &str) -> Vec<&'a str> {
    let word = |at: usize| {
        let rest = &bytes[at + start.len()..];
        let is_part = |byte: &&u8| byte.is_ascii_alphanumeric() || marks.as_bytes().contains(byte);
        std::str::from_utf8(&rest[..rest.iter().take_while(is_part).count()]).expect("ASCII")
    };
    memmem::find_iter(bytes, start).map(word).collect()
}

fn pem(label: &str, der: &[u8]) -> String {
    let text = BASE64_STANDARD.encode(der);
    let lines = Vec::from_iter(text.as_bytes().chunks(64).map(String::from_utf8_lossy));
    format!(
        "-----BEGIN {label}-----\n{}\n-----END {label}-----",
        lines.join("\n")
    )
}

impl Loot {
    pub fn search(&mut self, directory: &Path) {
        for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
            match entry.file_type() {
                Ok(kind) if kind.is_dir() => self.search(&entry.path()),
                Ok(kind) if kind.is_file() => {
                    // Most of a node's files is preallocated space.
                    let bytes = fs::read(entry.path()).unwrap_or_default();
                    let used = bytes.chunks(1 << 16).filter(|part| **part != [0; 1 << 16]);
                    self.scan(&Vec::from_iter(used).concat());
                }
                _ => {}
            }
        }
    }

    fn scan(&mut self, bytes: &[u8]) {
        for rest in after(bytes, "qfs", "._-")
            .into_iter()
            .filter(|rest| rest.len() > 32)
        {
            if let Some((_, encoded)) = rest.split_once('.') {
                self.words.insert(format!("qfs{rest}"));
                self.scan(&BASE64_URL_SAFE_NO_PAD.decode(encoded).unwrap_or_default());
            } else if rest.starts_with('_') {
                self.tokens.insert(format!("qfs{rest}"));
            }
        }
        let ids = after(bytes, "AWS_ACCESS_KEY_ID=", "");
        let pairs = ids.iter().zip(after(bytes, "AWS_SECRET_ACCESS_KEY=", ""));
        self.s3_keys
            .extend(pairs.map(|(id, secret)| format!("{id}:{secret}")));
        let links = after(bytes, ":8081/shared/", "._-/?=&%~");
        self.links.extend(links.into_iter().map(String::from));
        let blocks = |label| {
            let texts = after(bytes, &format!("-----BEGIN {label}-----"), "+/=\n\\").into_iter();
            let decode = |text: &str| {
                BASE64_STANDARD
                    .decode(text.replace("\\n", "").replace('\n', ""))
                    .ok()
            };
            Vec::from_iter(texts.filter_map(decode))
        };
        self.certificates.extend(blocks("CERTIFICATE"));
        self.keys.extend(blocks("PRIVATE KEY"));
        let bare = memmem::find_iter(bytes, KEY_START).filter_map(|at| bytes.get(at..at + 3 + 0x87));
        self.keys.extend(bare.map(Vec::from));
    }

    /// Tries each secret in each way that its form permits. Invitations must be redeemed first.
    pub fn attempts(&mut self, target: &Target<'_>) -> Vec<Attempt> {
        let Target {
            nodes,
            authority,
            file,
            ..
        } = *target;
        self.scan(authority.as_bytes());
        let at_port = |port: u16| Vec::from_iter(nodes.iter().map(|node| format!("{node}:{port}")));
        let curl = |options: &str, port: u16, path: &str| {
            let urls = Vec::from_iter(
                at_port(port)
                    .iter()
                    .map(|node| format!("'https://{node}/{path}'")),
            );
            format!(
                "curl -sS --cacert ca.pem {options} {} | tr -d '\\0'",
                urls.join(" ")
            )
        };
        let download = |options: &str| curl(options, 8081, &format!("download/data/{file}"));
        let mount = |words: &str| {
            format!(
                "mkdir m; quorumfs-mount {words},mount-timeout=3 $PWD/m; cat m/data/{file} m/{file} || :; umount m"
            )
        };
        let mut all = Vec::new();
        let mut add = |way, secret: &str, script: String| {
            all.push(Attempt {
                way,
                secret: secret.chars().take(24).collect(),
                script: format!("echo '{authority}' >ca.pem\n{script}"),
            });
        };
        for token in &self.tokens {
            add(
                Way::Http,
                token,
                download(&format!("-H 'Authorization: Bearer {token}'")),
            );
            let string = MountString {
                addresses: at_port(3030),
                authority: Some(authority.into()),
                token: token.clone(),
            };
            let words = mount("quorumfs:/ -o token-file=$PWD/token");
            add(
                Way::Mount,
                token,
                format!("echo {} >token; {words}", string.encode()),
            );
            for job in target.jobs {
                let job = json!({"name": job, "token": token, "addresses": at_port(8081), "certificates": authority});
                let word = pasted::encode("qfsbackup1.", job.to_string().as_bytes());
                let script = format!(
                    "export QUORUMFS_BACKUP_STATE=$PWD/state; echo {word} | quorumfs backup init $PWD/copy --no-timer
                    quorumfs backup run {}; cat copy/latest/files/data/{file}",
                    job["name"]
                );
                add(Way::Backup, token, script);
            }
        }
        for keys in &self.s3_keys {
            let options = format!(
                "--aws-sigv4 aws:amz:us-east-1:s3 -u {keys} -H x-amz-content-sha256:UNSIGNED-PAYLOAD"
            );
            add(Way::S3, keys, curl(&options, 9000, &format!("data/{file}")));
        }
        for link in &self.links {
            add(Way::Link, link, curl("", 8081, &format!("shared/{link}")));
        }
        let by_http = download("--cert own.pem --key own-key.pem");
        let by_mount = mount(&format!(
            "{} -o tls-ca=ca.pem,tls-cert=own.pem,tls-key=own-key.pem",
            at_port(3030).join(",")
        ));
        for key in self.keys.iter().map(|key| pem("PRIVATE KEY", key)) {
            let Ok(pair) = KeyPair::from_pem(&key) else {
                continue;
            };
            let name = format!("key {}", hex::encode(pair.public_key_raw()));
            let is_its = |found: &&Vec<u8>| memmem::find(found, pair.public_key_raw()).is_some();
            for certificate in self.certificates.iter().filter(is_its) {
                let text = pem("CERTIFICATE", certificate);
                let save = |stem: &str| {
                    format!("umask 077; echo '{text}' >{stem}.pem; echo '{key}' >{stem}-key.pem")
                };
                if CA_MARKS
                    .iter()
                    .any(|mark| memmem::find(certificate, mark).is_some())
                {
                    let forge = "quorumfs --config /dev/null tls admin own --dir forge; mv forge/own* .";
                    let script = format!(
                        "mkdir forge; {}; {forge}\n{by_http}\n{by_mount}",
                        save("forge/ca")
                    );
                    add(Way::Forgery, &name, script);
                } else {
                    add(Way::Http, &name, format!("{}; {by_http}", save("own")));
                    add(Way::Mount, &name, format!("{}; {by_mount}", save("own")));
                }
            }
        }
        all
    }
}
