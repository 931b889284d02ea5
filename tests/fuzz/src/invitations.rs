//! The texts that `quorumfs join` accepts: no input makes a parser panic, and whatever is accepted survives
//! being encoded and mailed.

use std::io::Read as _;

use base64::prelude::{BASE64_URL_SAFE_NO_PAD, Engine as _};
use flate2::Compression;
use flate2::read::ZlibEncoder;
use quorumfs_local::invitation::{self, NodeString, Pasted};
use quorumfs_runtime::invitation::Invitation;
use quorumfs_runtime::mount_string::MountString;
use quorumfs_runtime::pasted;

/// Parses `input` as it is, and as the contents of each kind of text, because a mutation hardly ever has the
/// right checksum.
pub fn check(input: &[u8]) {
    let mut compressed = Vec::new();
    ZlibEncoder::new(input, Compression::none())
        .read_to_end(&mut compressed)
        .expect("compress");
    for text in [
        String::from_utf8_lossy(input).into_owned(),
        pasted::encode(Invitation::PREFIX, input),
        pasted::encode(MountString::PREFIX, input),
        format!(
            "{}{}",
            invitation::PREFIX,
            BASE64_URL_SAFE_NO_PAD.encode(compressed)
        ),
    ] {
        if let Some(text) = normalized(&text) {
            let (start, end) = text.split_at(input.len() % text.len());
            let mailed = normalized(&format!("> {start}\r\n> {end}\n"));
            assert!(mailed.is_some());
            assert_eq!(mailed, normalized(&text));
        }
    }
}

fn normalized(text: &str) -> Option<String> {
    Some(match Pasted::decode(text).ok()? {
        Pasted::Short(short) => short.encode(),
        Pasted::User(user) => user.encode(),
        Pasted::Node(string) => string.encode().expect("encode"),
        Pasted::Mount(string) => string.encode(),
        Pasted::Worker(string) => string.encode().expect("encode"),
    })
}

/// Returns the contents of each kind of text, and a whole one.
pub fn seeds() -> Vec<Vec<u8>> {
    let node = NodeString {
        http: vec!["a:8081".into()],
        ..NodeString::default()
    };
    crate::texts(&[
        &format!("{:48}c\na:3030,[::1]:3030", ""),
        "token\na:3030\ncertificate",
        &serde_json::to_string(&node).expect("JSON"),
        &node.encode().expect("encode"),
    ])
}
