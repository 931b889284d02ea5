//! Pulls from a node that lies. Nothing that it sends may alter a published generation, or anything outside
//! the destination.

use std::fs;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::ffi::OsStrExt as _;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;

use parking_lot::Mutex;
use quorumfs_api::transfer::{Details, Fetched, Listed, Version, Want, frame};
use quorumfs_api_client::{Identity, Node};
use quorumfs_proto::FileKind::{Directory, File, Symlink};
use quorumfs_proto::{FileKind, Name, codec};
use serde_json::json;

use super::{Destination, Pull, Removal, pull_into};

/// The size of every file, which is large enough to be updated by ranges.
const SIZE: u64 = 100_000;
/// A name that the node sends as `..`, which [`Name`] cannot hold.
const DOTS: &str = "@@";

/// A directory's path, after a `!` if it is excluded, and its entries with their kinds, inode numbers and
/// versions.
type Group = (&'static str, &'static [(&'static str, FileKind, u64, u8)]);

#[derive(Clone, Copy)]
struct Night {
    listing: &'static [Group],
    mode: u32,
    /// The offset of the data that is sent for each file.
    data_at: Option<u64>,
}

const HONEST: Night = Night {
    listing: &[
        (
            "",
            &[
                ("file", File, 2, 1),
                ("link", Symlink, 3, 1),
                ("cache", Directory, 5, 1),
            ],
        ),
        ("cache", &[("inner", Directory, 5, 1)]),
        ("cache/inner", &[]),
    ],
    mode: 0o750,
    data_at: Some(0),
};

const LIES: [&[Group]; 10] = [
    &[
        ("", &[("cache", Directory, 5, 1)]),
        ("!cache", &[]),
        ("cache", &[("inner", Symlink, 6, 1)]),
    ],
    &[("", &[("link", Symlink, 3, 1)]), ("link", &[("x", File, 4, 1)])],
    &[("", &[("link", Directory, 5, 1)]), ("link", &[("x", File, 4, 1)])],
    &[
        ("", &[("d", Directory, 5, 1), ("d", Symlink, 6, 1)]),
        ("d", &[("x", File, 4, 1)]),
    ],
    &[
        ("", &[("d", Directory, 5, 1)]),
        ("d", &[]),
        ("", &[("d", Symlink, 6, 1)]),
        ("d", &[]),
    ],
    &[("", &[(DOTS, Directory, 5, 1)]), (DOTS, &[("x", File, 4, 1)])],
    &[("", &[("link", File, 3, 2)])],
    &[("", &[("file", File, 2, 2)])],
    &[(
        "",
        &[("moved", File, 2, 1), ("file", File, 2, 2), ("again", File, 2, 3)],
    )],
    &[
        (
            "",
            &[
                ("file", File, 7, 1),
                ("file", Symlink, 7, 1),
                ("file", Directory, 7, 1),
            ],
        ),
        ("file", &[]),
    ],
];

fn version(kind: FileKind, inode: u64, number: u8) -> Version {
    Version {
        inode,
        kind,
        size: if kind == File { SIZE } else { 0 },
        is_linked: false,
        content_version: (number / 3).into(),
        fingerprint: [number; 8],
    }
}

fn respond(mut connection: TcpStream, night: Night, outside: &Path) {
    let mut input = BufReader::new(&connection);
    let mut head = String::new();
    while input.read_line(&mut head).unwrap() > 2 {}
    let length = head
        .lines()
        .find_map(|line| line.strip_prefix("content-length: "));
    let mut request = vec![0; length.map_or(0, |length| length.parse().unwrap())];
    input.read_exact(&mut request).unwrap();
    let snapshot = json!({"name": "s", "time": "2027-01-01T00:00:00Z", "kind": "manual"});
    let name = |name: &'static str| Name::new(name.as_bytes()).unwrap();
    let mut body = Vec::new();
    if head.contains("/listing") {
        let overview = json!({"snapshot": snapshot, "filesystem": "f", "directory": "", "settings": {}});
        body.extend(frame(&Listed::Overview(overview.to_string())));
        for (path, entries) in night.listing {
            let entries = entries
                .iter()
                .map(|&(text, kind, inode, number)| (name(text), version(kind, inode, number)));
            body.extend(frame(&Listed::Entries {
                path: path
                    .trim_start_matches('!')
                    .split_terminator('/')
                    .map(name)
                    .collect(),
                directory: version(Directory, if path.is_empty() { 1 } else { 5 }, 1),
                is_excluded: path.starts_with('!'),
                entries: entries.collect(),
            }));
        }
        body.extend(frame(&Listed::End));
        while let Some(at) = body.windows(2).position(|pair| pair == DOTS.as_bytes()) {
            body[at..at + 2].copy_from_slice(b"..");
        }
    } else if head.contains("/fetch") {
        for want in codec::decode::<Vec<Want>>(&request).unwrap() {
            let mut all = night.listing.iter().flat_map(|(_, entries)| *entries);
            let is_file = all.any(|entry| entry.1 == File && want.path.last() == Some(&name(entry.0)));
            let data_at = if is_file { night.data_at } else { None };
            match data_at {
                Some(_) if want.only_compare => {
                    body.extend(frame(&Fetched::Differs));
                    continue;
                }
                Some(offset) => {
                    body.extend(frame(&Fetched::Data { offset, length: 1 }));
                    body.push(b'!');
                }
                None => {}
            }
            body.extend(frame(&Fetched::Done(Details {
                mode: night.mode,
                target: outside.as_os_str().as_bytes().to_vec(),
                ..Details::default()
            })));
        }
    } else {
        body.extend(snapshot.to_string().bytes());
    }
    let head = format!(
        "HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {}\r\n\r\n",
        body.len()
    );
    let _ = connection.write_all(&[head.as_bytes(), &body].concat());
}

/// Returns the metadata and the data of everything below `path`.
fn state_of(path: &Path) -> Vec<(String, Vec<u8>)> {
    let found = path.symlink_metadata().unwrap();
    let metadata = (
        path,
        found.ino(),
        found.mode(),
        found.uid(),
        found.modified().unwrap(),
    );
    let data = found.is_file().then(|| fs::read(path).unwrap());
    let mut all = vec![(format!("{metadata:?}"), data.unwrap_or_default())];
    if found.is_dir() {
        all.extend(
            path.read_dir()
                .unwrap()
                .flat_map(|entry| state_of(&entry.unwrap().path())),
        );
    }
    all.sort();
    all
}

#[test]
fn lying_node_changes_nothing_else() {
    // In memory, because a backup syncs its whole filesystem.
    let top = tempfile::tempdir_in("/dev/shm").unwrap();
    let outside = top.path().join("outside");
    fs::create_dir(&outside).unwrap();
    fs::write(outside.join("x"), vec![1; SIZE as usize]).unwrap();
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let night = Arc::new(Mutex::new(HONEST));
    let node = Node::new(
        &[listener.local_addr().unwrap().to_string()],
        &Identity::default(),
        true,
    )
    .unwrap();
    let current = Arc::clone(&night);
    let target = outside.clone();
    std::thread::spawn(move || {
        for connection in listener.incoming() {
            respond(connection.unwrap(), *current.lock(), &target);
        }
    });
    let pull = Pull {
        snapshot: "s".into(),
        ..Pull::default()
    };
    let untouched = state_of(&outside);
    let mut accepted = 0;
    for (number, listing) in LIES.into_iter().enumerate() {
        for data_at in [None, Some(5), Some(u64::MAX)] {
            let dir = tempfile::tempdir_in(top.path()).unwrap();
            let destination = Destination::lock(dir.path()).unwrap();
            let plain = dir.path().join("plain");
            *night.lock() = HONEST;
            let (first, _) = destination.receive(&node, &pull).unwrap();
            pull_into(&node, &pull, &plain, Removal::Last).unwrap();
            let older = dir.path().join("older");
            fs::hard_link(plain.join("files/file"), &older).unwrap();
            let published = [state_of(&first.path), state_of(&older)];

            *night.lock() = Night {
                listing,
                mode: 0o777,
                data_at,
            };
            // The second run finds what the first has left.
            for removal in [Removal::Last, Removal::First] {
                accepted += u32::from(destination.receive(&node, &pull).is_ok());
                let _ = pull_into(&node, &pull, &plain, removal);
            }
            assert!(
                published == [state_of(&first.path), state_of(&older)],
                "lie {number}, {data_at:?}"
            );
            assert!(untouched == state_of(&outside), "lie {number}, {data_at:?}");
            assert_eq!(outside.join("x").metadata().unwrap().nlink(), 1, "lie {number}");

            *night.lock() = HONEST;
            destination.receive(&node, &pull).unwrap();
            pull_into(&node, &pull, &plain, Removal::Last).unwrap();
        }
    }
    assert!(accepted >= 10, "only {accepted} lies got as far as a generation");
}
