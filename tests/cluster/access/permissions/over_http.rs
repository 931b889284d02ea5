//! The operations of the judge as requests of REST, WebDAV and S3.

use std::collections::BTreeSet;
use std::path::Path;

use quorumfs_tests::Cluster;
use quorumfs_tests::http::{Http, Reply};
use quorumfs_tests::s3::S3;
use serde_json::{Value, json};

use super::posix::as_member;
use super::{Operation, Outcome};
use crate::access::logins::Credential;
use crate::s3::access::{create_token, keys_of, text};
use crate::s3::multipart;

#[derive(Clone)]
pub struct Client {
    pub user: (u32, u32),
    pub groups: Vec<u32>,
    pub id: String,
    pub s3: S3,
    pub token: Credential,
    /// What it sends with other requests than those of S3.
    pub credential: Credential,
    http: Http,
}

/// Returns the texts between each `begin` and the next `end`.
fn between<'a>(text: &'a str, begin: &'a str, end: &'a str) -> impl Iterator<Item = &'a str> {
    text.split(begin)
        .skip(1)
        .filter_map(move |rest| Some(rest.split_once(end)?.0))
}

pub fn property_update(property: &str) -> String {
    format!(r#"<propertyupdate xmlns="DAV:"><set><prop>{property}</prop></set></propertyupdate>"#)
}

impl Client {
    pub fn new(cluster: &Cluster<'_>, user: (u32, u32)) -> Client {
        let owner = format!("{}:{}", user.0, user.1);
        let client = Client::with(
            cluster,
            json!({"scope": "write", "directory": "judge", "owner": owner}),
        );
        Client { user, ..client }
    }

    /// Creates a token with these fields.
    pub fn with(cluster: &Cluster<'_>, request: Value) -> Client {
        Client::on(cluster, 1, request)
    }

    /// Like [`Client::with`], for requests to the node `slot`.
    pub fn on(cluster: &Cluster<'_>, slot: usize, mut request: Value) -> Client {
        let s3 = cluster.s3(slot);
        request["name"] = json!("client");
        request["s3"] = json!(true);
        let token = create_token(cluster.http(1), request);
        Client {
            user: (0, 0),
            id: text(&token, "id"),
            s3: s3.with_keys(keys_of(&token)),
            http: cluster.http(slot).clone().without_token(),
            groups: Vec::new(),
            token: Credential::token(&token),
            credential: Credential::token(&token),
        }
    }

    /// Runs `work` in `directory`, with the IDs of this client.
    pub fn locally<T: Send>(&self, directory: &Path, work: impl FnOnce() -> T + Send) -> T {
        as_member(self.user, &self.groups, directory, work)
    }

    pub fn ask(&self, method: &str, path: &str, headers: &[(&str, &str)], body: &str) -> Reply {
        let headers = [&[(self.credential.0, &*self.credential.1)], headers].concat();
        self.http.ask_with(method, path, &headers, body)
    }

    pub fn get(&self, path: &str) -> Reply {
        self.ask("GET", path, &[], "")
    }

    /// Runs `operation` in the directory `judge/BUCKET`. `way` chooses among the protocols.
    pub fn run(&self, bucket: &str, operation: &Operation, way: u64) -> Outcome {
        let top = format!("judge/{bucket}/");
        let url = |route: &str, path: &str| format!("/{route}/{top}{path}");
        let key = |path: &str| format!("/{bucket}/{path}");
        let transfer = |method, from: &str, to: &str| {
            self.ask(method, &url("dav", from), &[("destination", &url("dav", to))], "")
        };
        let patch =
            |path: &str, property| self.ask("PROPPATCH", &url("dav", path), &[], &property_update(property));
        let reply = match (operation, way % 3) {
            (Operation::Read(path), 0) => self.get(&url("download", path)),
            (Operation::Read(path), 1) => self.get(&url("dav", path)),
            (Operation::Read(path), _) => self.s3.get(&key(path)),
            (Operation::List(path), 0) => self.get(&format!("/files?dir={top}{path}")),
            (Operation::List(path), 1) => self.ask("PROPFIND", &url("dav", path), &[("depth", "1")], ""),
            (Operation::List(path), _) => self.s3.get(&format!("/{bucket}?delimiter=/&prefix={path}/")),
            (Operation::Find(path), 0) => self.get(&format!("/files?prefix={top}{path}/")),
            (Operation::Find(path), 1) => self.ask("PROPFIND", &url("dav", path), &[], ""),
            (Operation::Find(path), _) => self.s3.get(&format!("/{bucket}?prefix={path}/")),
            (Operation::Archive(path), 0) => self.get(&url("archive", path)),
            (Operation::Archive(path), 1) => self.get(&url("archive", &format!("{path}?format=zip"))),
            (Operation::Archive(path), _) => match self.ask("POST", &url("shares", path), &[], "") {
                made if made.status == 201 => self.http.get(&text(&made.json(), "path")),
                refused => refused,
            },
            (Operation::Write(path, data), _) => match way % 4 {
                0 => self.ask("PUT", &url("upload", path), &[], data),
                1 => self.ask("PUT", &url("dav", path), &[], data),
                2 => self.s3.put(&key(path), data),
                _ => self.upload_in_parts(&key(path), data),
            },
            (Operation::MakeDirectory(path), _) => self.ask("MKCOL", &url("dav", path), &[], ""),
            (Operation::Unlink(path), 0) => self.ask("DELETE", &url("upload", path), &[], ""),
            (Operation::Unlink(path), 1) => self.s3.delete(&key(path)),
            (Operation::Unlink(path) | Operation::RemoveTree(path), _) => {
                self.ask("DELETE", &url("dav", path), &[], "")
            }
            (Operation::Move(from, to), _) => transfer("MOVE", from, to),
            (Operation::Copy(from, to), _) => match way % 2 {
                0 if self.s3.head(&key(from)).status == 200 => {
                    self.s3
                        .ask("PUT", &key(to), &[("x-amz-copy-source", &key(from))], "")
                }
                _ => transfer("COPY", from, to),
            },
            (Operation::SetTime(path), _) => patch(
                path,
                "<getlastmodified>Sun, 09 Sep 2001 01:46:40 GMT</getlastmodified>",
            ),
            (Operation::SetAttribute(path), _) => patch(path, r#"<colour xmlns="urn:test">red</colour>"#),
        };
        let body = reply.text();
        // A hidden snapshot does not exist.
        let is_hidden = reply.status == 404
            && matches!(operation, Operation::Read(path) if path.starts_with(".snapshots"));
        if reply.status == 403 || body.contains("HTTP/1.1 403") || is_hidden {
            return None;
        }
        reply.expect(&[200, 201, 204, 207]);
        let mut paths = Vec::from_iter(between(&body, r#""path":""#, "\""));
        paths.extend(between(&body, "href>/dav/", "<").chain(between(&body, "<Key>", "<")));
        paths.extend(between(&body, "<CommonPrefixes><Prefix>", "<"));
        let paths = paths.into_iter().map(|path| path.trim_start_matches(&top));
        Some(match operation {
            Operation::Read(_) => [body].into(),
            Operation::List(own) => paths
                .map(|path| path.trim_end_matches('/').to_string())
                .filter(|path| path != own)
                .collect(),
            Operation::Find(_) => paths
                .filter(|path| !path.ends_with('/'))
                .map(String::from)
                .collect(),
            Operation::Archive(_) => between(&body, "<data ", ">")
                .map(|data| format!("<data {data}>"))
                .collect(),
            _ => BTreeSet::new(),
        })
    }

    fn upload_in_parts(&self, key: &str, data: &str) -> Reply {
        let begun = self.s3.post(&format!("{key}?uploads"), "");
        if begun.status != 200 {
            return begun;
        }
        let upload = format!("{key}?uploadId={}", begun.element("UploadId"));
        multipart::complete(
            &self.s3,
            &upload,
            &[],
            &multipart::part(&self.s3, &upload, 1, data.as_bytes()),
        )
    }
}
