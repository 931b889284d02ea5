//! The nodes confine a client with a mount token for `a/`, even if it speaks gRPC directly and knows every
//! inode number, chunk ID and session ID of `b/`. The same calls succeed in `a/`, which shows that they fail
//! for no other reason.

mod calls;
mod client;
mod neighbors;

use std::io::Read as _;
use std::path::PathBuf;

use quorumfs_proto::command::{OpenBySender, Privileges, RenameMode, Target};
use quorumfs_proto::conflict::Seen;
use quorumfs_proto::lease::{RecallScope, Tenure};
use quorumfs_proto::lock::LockMode;
use quorumfs_proto::query::PrefetchRequest;
use quorumfs_proto::snapshot::SnapshotId;
use quorumfs_proto::{
    Attributes, Chunk, ChunkBody, ChunkId, ChunkRange, ClientRequest, ClientResponse, Command, Extent,
    FsError, InodeNumber, NewChunk, Operation, Query, Refusal, Reply, SessionId,
};
use quorumfs_runtime::mount_string::MountString;
use quorumfs_tests::environment::{HANG, binary, wait_for};
use quorumfs_tests::mount::MountOptions;
use quorumfs_tests::mount_tokens::MountToken;
use quorumfs_tests::{Cluster, Random, Sandbox, shell};
use quorumfs_wire::{ChunkPart, ChunkStatus, GetChunkRequest, PutChunkRequest, RelayReport};
use serde_json::{Value, json};
use tonic::Code;

use self::calls::{Tree, name};
use self::client::{Connection, SECRET, Session, opening};

struct Setting<'a> {
    cluster: Cluster<'a>,
    authority: PathBuf,
}

impl<'a> Setting<'a> {
    /// Starts a cluster with TLS, and the trees `a` and `b`.
    fn start(sandbox: &'a Sandbox) -> Self {
        let papers = sandbox.make_directory("papers");
        let tls = format!(
            "'{}' tls --dir '{}'",
            binary("quorumfs").display(),
            papers.display()
        );
        shell(&format!("{tls} init; {tls} node a 127.0.0.1"));
        let [authority, certificate, key] = ["ca.pem", "a.pem", "a-key.pem"].map(|file| papers.join(file));
        let cluster = Cluster::builder(sandbox)
            .tls(&authority, &certificate, &key)
            .start();
        let options = format!(
            "tls-ca={},tls-cert={},tls-key={}",
            authority.display(),
            certificate.display(),
            key.display()
        );
        let mount = cluster.mount_with(MountOptions::options(&options));
        shell(&format!(
            "cd '{}'; for d in a b; do mkdir -p $d/empty $d/full/sub $d/leaving; : >$d/file; ln -s file $d/link; done",
            mount.directory().display()
        ));
        mount.unmount();
        Setting { cluster, authority }
    }

    /// Creates a mount token, and returns its ID and its text.
    fn token(&self, label: &str, scope: &str, directory: &str) -> (String, String) {
        let request = json!({"name": label, "mount": true, "scope": scope, "directory": directory});
        let made: Value = self
            .cluster
            .http(1)
            .ask("POST", "/tokens", &request.to_string())
            .expect(&[201])
            .json();
        let token = MountString::decode(made["token"].as_str().expect("a token"))
            .expect("a mount string")
            .token;
        for slot in self.cluster.slots() {
            wait_for("the token works", HANG, || {
                self.connect(slot, Some(&token)).discover().is_ok()
            });
        }
        (made["id"].as_str().expect("an ID").to_string(), token)
    }

    fn connect(&self, slot: usize, token: Option<&str>) -> Connection {
        Connection::new(self.cluster.grpc_address(slot), &self.authority, token)
    }

    fn session(&self, token: &str) -> Session {
        self.connect(self.cluster.leader(), Some(token))
            .open()
            .expect("open a stream")
    }

    fn assert_locked_out(&self, token: Option<&str>) {
        let connection = self.connect(self.cluster.leader(), token);
        assert_eq!(connection.vote(), Err(Code::PermissionDenied));
        let codes = [
            connection.discover().err(),
            connection.get(GetChunkRequest::default()).err(),
            connection.put(PutChunkRequest::default()).err(),
            connection.open().err(),
        ];
        assert_eq!(codes, [Some(Code::Unauthenticated); 4]);
    }
}

/// A session that is confined to `a`, and one whose token covers everything.
struct Clients {
    confined: Session,
    trusted: Session,
    a: Tree,
    b: Tree,
    snapshot: SnapshotId,
}

fn lookup(session: &mut Session, parent: InodeNumber, entry: &'static str) -> Attributes {
    match session.query(&Query::Lookup {
        parent,
        name: name(entry),
    }) {
        Ok(Reply::Attributes(found)) => found,
        other => panic!("{entry}: {other:?}"),
    }
}

/// Returns the read of the first extent of `file`, with its ticket.
fn first_part(session: &mut Session, file: InodeNumber) -> ChunkPart {
    let (ClientResponse::Reply(Ok(Reply::Extents(page))), response) =
        session.call(&ClientRequest::Query(calls::extents(file)))
    else {
        panic!("no extents");
    };
    let Extent {
        chunk,
        chunk_offset,
        length,
        ..
    } = page.extents[0];
    ChunkPart {
        chunk: Some(chunk.into()),
        offset: chunk_offset,
        length,
        accepts_place: true,
        ticket: Some(response.tickets[0]),
    }
}

fn chunk(session: SessionId, counter: u64, payload: &'static str) -> Chunk {
    Chunk::new(ChunkId { session, counter }, payload.into()).expect("a chunk")
}

/// Returns a command that writes consecutive pieces of six bytes of `chunk` to `files`.
fn write(chunk: &Chunk, files: &[InodeNumber]) -> Command {
    let operations = files.iter().zip(0..).map(|(file, at)| Operation::Write {
        inode: Target::Inode(*file),
        extents: vec![Extent {
            file_offset: 0,
            length: 6,
            chunk: chunk.id(),
            chunk_offset: 6 * at,
        }],
        mtime: None,
        privileges: Privileges::Keep,
    });
    let new = NewChunk {
        id: chunk.id(),
        length: chunk.length(),
        sha256: chunk.sha256(),
        body: ChunkBody::Stored,
    };
    Command {
        chunks: vec![new],
        operations: operations.collect(),
    }
}

#[track_caller]
fn assert_invalid(session: &mut Session, call: &ClientRequest) {
    let (reply, _) = session.call(call);
    assert!(
        matches!(reply, ClientResponse::Refused(Refusal::Invalid { .. })),
        "{call:?}: {reply:?}"
    );
}

#[test]
fn modified_client_stays_confined() {
    let sandbox = Sandbox::light("confinement");
    let setting = Setting::start(&sandbox);
    let rest = setting.cluster.http(1);
    let (id, token) = setting.token("writer", "write", "a");
    let (_, read_token) = setting.token("reader", "read", "a");
    let mut trusted = setting.session(&setting.token("all", "write", "").1);
    let [a, b] = ["a", "b"].map(|directory| {
        let root = lookup(&mut trusted, InodeNumber::ROOT, directory).inode;
        let [file, link] = ["file", "link"].map(|entry| lookup(&mut trusted, root, entry).inode);
        trusted
            .mutate(&Command::single(calls::set_note(file)))
            .expect("set an attribute");
        Tree { root, file, link }
    });
    // Both files have their data in the same block of one chunk.
    let shared = chunk(trusted.id, 1, "publicsecret");
    assert_eq!(trusted.connection.put((&shared).into()), Ok(ChunkStatus::Ok));
    trusted.mutate(&write(&shared, &[a.file, b.file])).expect("write");
    rest.ask("POST", "/snapshots", r#"{"name": "then"}"#)
        .expect(&[201]);
    let past = lookup(&mut trusted, b.root.in_snapshot(SnapshotId::LIST), "then").inode;
    setting.cluster.wait_at_rest();

    let for_http: Value = rest
        .ask("POST", "/tokens", r#"{"name": "http", "scope": "admin"}"#)
        .expect(&[201])
        .json();
    let wrong_secret = format!("qfs_{id}_{}", "0".repeat(32));
    for token in [
        None,
        Some("nonsense"),
        Some(&*wrong_secret),
        for_http["token"].as_str(),
    ] {
        setting.assert_locked_out(token);
    }
    let confined = setting.session(&token);
    assert_eq!(confined.connection.vote(), Err(Code::PermissionDenied));
    let mut clients = Clients {
        confined,
        trusted,
        a,
        b,
        snapshot: past.snapshot().expect("a snapshot"),
    };
    let before = clients.state_of_b();
    clients.try_queries();
    clients.try_sessions();
    for slot in setting.cluster.slots() {
        clients.try_chunks(&setting.connect(slot, Some(&token)));
    }
    clients.try_own_chunks();
    try_read_token(setting.session(&read_token), a);
    clients.try_operations();
    assert_eq!(clients.state_of_b(), before);
    clients.try_notices();

    // Revocation ends the idle stream, and the session with its lock.
    let lock = |session: &mut Session| {
        session.mutate(&Command::single(calls::lock(
            session.id,
            a.file,
            LockMode::Exclusive,
        )))
    };
    let is_locked = |session: &mut Session, by: SessionId| {
        format!("{:?}", session.query(&Query::Locks { inode: a.file })).contains(&format!("{by:?}"))
    };
    assert!(is_locked(&mut clients.trusted, clients.confined.id));
    let began = std::time::Instant::now();
    rest.delete(&format!("/tokens/{id}")).expect(&[200, 204]);
    assert_eq!(clients.confined.receive().err(), Some(Code::Unauthenticated));
    // The limit is below the timeout of a silent session.
    wait_for("the lock is released", std::time::Duration::from_secs(30), || {
        !is_locked(&mut clients.trusted, clients.confined.id)
    });
    eprintln!("the revocation took {:?}", began.elapsed());
    lock(&mut clients.trusted).expect("take the lock");
    setting.assert_locked_out(Some(&token));
    for slot in setting.cluster.followers() {
        wait_for("a follower rejects the token", HANG, || {
            setting
                .connect(slot, Some(&token))
                .get(GetChunkRequest::default())
                .is_err()
        });
    }
}

#[test]
fn rotation_after_theft_ends_tickets() {
    let sandbox = Sandbox::light("stolen-tickets");
    let setting = Setting::start(&sandbox);
    let cluster = &setting.cluster;
    let data = Random::seeded(1).bytes(8 << 20);
    cluster
        .http(1)
        .post("/upload/a/large", data.clone())
        .expect(&[201]);
    let request = json!({"name": "desk", "directory": "a", "scope": "read"});
    let desk = MountToken::create(&sandbox, cluster, request);
    let text = std::fs::read_to_string(&desk.file).expect("read the token");
    let token = MountString::decode(text.trim()).expect("a mount string").token;
    let mount = desk.mount(&sandbox, "");
    // The first read gives the mount the tickets for the rest of the file.
    let mut file = std::fs::File::open(mount.path("large")).expect("open");
    let mut read = vec![0; 10];
    file.read_exact(&mut read).expect("read");
    let part = {
        let mut session = setting.session(&token);
        let grant = session.connection.discover().expect("discover").expect("a grant");
        let large = lookup(&mut session, InodeNumber(grant.root), "large").inode;
        first_part(&mut session, large)
    };
    let status = |slot| {
        let response = setting.connect(slot, Some(&token)).get(part.into());
        response.map(|response| response.status())
    };
    assert_eq!(status(cluster.leader()), Ok(ChunkStatus::Ok));

    shell(&format!(
        "'{}' --node {} --tls-ca '{}' --token-file '{}' tls rotate --yes --stolen-at '1 hour ago' 2>&1",
        binary("quorumfs").display(),
        cluster.http(1).address(),
        setting.authority.display(),
        cluster.data_directory(1).join("admin-token").display()
    ));
    for slot in cluster.slots() {
        wait_for("the ticket is refused", HANG, || {
            status(slot) == Ok(ChunkStatus::Denied)
        });
    }
    file.read_to_end(&mut read).expect("read");
    assert!(read == data);
}

fn try_read_token(mut reader: Session, a: Tree) {
    for command in calls::changes(reader.id, a, 0) {
        assert_eq!(reader.mutate(&command), Err(FsError::ReadOnly), "{command:?}");
    }
    assert_eq!(
        reader.connection.put((&chunk(reader.id, 1, "data")).into()),
        Ok(ChunkStatus::Denied)
    );
    let part = first_part(&mut reader, a.file);
    assert_eq!(
        reader
            .connection
            .get(part.into())
            .map(|response| response.status()),
        Ok(ChunkStatus::Ok)
    );
    reader
        .mutate(&Command::single(calls::lock(reader.id, a.file, LockMode::Shared)))
        .expect("take a shared lock");
    reader.call(&ClientRequest::CloseSession { session: reader.id });
}

impl Clients {
    fn reads(&self, tree: Tree) -> Vec<Query> {
        [
            calls::reads(tree),
            calls::live_reads(tree),
            calls::reads(tree.in_snapshot(self.snapshot)),
        ]
        .concat()
    }

    fn state_of_b(&mut self) -> Vec<Reply> {
        let queries = self.reads(self.b);
        queries
            .iter()
            .map(|query| self.trusted.query(query).expect("read b"))
            .collect()
    }

    fn try_queries(&mut self) {
        let allowed = [
            self.reads(self.a),
            vec![
                Query::Space,
                Query::Durability,
                Query::WriteBack,
                Query::DefersRewrites,
                Query::Settings,
            ],
        ]
        .concat();
        let outside = [
            self.reads(self.b),
            self.reads(Tree {
                root: InodeNumber::ROOT,
                ..self.b
            }),
        ]
        .concat();
        let forbidden = calls::forbidden_reads(self.b);
        let prefetches = |tree: Tree| {
            Query::Prefetch(vec![
                PrefetchRequest::Listing {
                    inode: tree.root,
                    after: 0,
                    bytes_max: 4096,
                },
                PrefetchRequest::Extents(tree.file),
                PrefetchRequest::WriteLease {
                    inode: tree.file,
                    directory: tree.root,
                },
            ])
        };
        calls::assert_complete(&[&allowed[..], &forbidden[..], &[prefetches(self.b)]].concat());
        self.confined.takes_leases = true;
        for tree in [self.b, self.b.in_snapshot(self.snapshot)] {
            let (reply, response) = self.confined.call(&ClientRequest::Query(prefetches(tree)));
            assert_eq!(reply, ClientResponse::Reply(Ok(Reply::Prefetched(vec![None; 3]))));
            assert!(
                response.tickets.is_empty() && response.lease.is_some_and(|lease| lease.writes.is_empty())
            );
        }
        self.confined.takes_leases = false;
        // The token also confines queries without a session.
        for id in [SessionId(0), self.confined.id] {
            self.confined.id = id;
            for query in &allowed {
                assert_eq!(self.confined.query(query).err(), None, "{query:?}");
            }
            self.confined.takes_leases = true;
            for (queries, error) in [(&outside, FsError::Stale), (&forbidden, FsError::NotPermitted)] {
                for query in queries {
                    let (reply, response) = self.confined.call(&ClientRequest::Query(query.clone()));
                    assert_eq!(reply, ClientResponse::Reply(Err(error)), "{query:?}");
                    assert!(response.lease.is_none() && response.tickets.is_empty());
                }
            }
            self.confined.takes_leases = false;
        }
    }

    /// Even its secret gives no access to the session of another token.
    fn try_sessions(&mut self) {
        let session = self.trusted.id;
        let own = std::mem::replace(&mut self.confined.id, session);

        let requests = [
            opening(session),
            // A new leader does not wait for the leases of a session with this description.
            ClientRequest::OpenSessionWithKey {
                session: SessionId(2),
                description: String::from("REST of node 1"),
                secret: SECRET,
            },
            ClientRequest::OpenSession {
                session: SessionId(1),
                description: String::new(),
            },
            self.confined
                .mutation(&Command::single(calls::create(self.b.root))),
            ClientRequest::Query(calls::extents(self.b.file)),
            ClientRequest::KeepAlive { session },
            ClientRequest::RenewLeases { session },
            ClientRequest::ReturnLeases {
                session,
                number: 0,
                released: Vec::new(),
            },
            ClientRequest::UnlinkedReplies {
                session,
                from: 0,
                through: 1,
                held: Vec::new(),
            },
            ClientRequest::CloseSession { session },
            ClientRequest::CloseSessionWithKey {
                session,
                secret: SECRET,
            },
        ];
        calls::assert_complete(&requests);
        for request in &requests {
            assert_invalid(&mut self.confined, request);
        }
        self.confined.id = own;
    }

    fn try_chunks(&mut self, node: &Connection) {
        let own = first_part(&mut self.confined, self.a.file);
        let other = first_part(&mut self.trusted, self.b.file);
        let several = |last| GetChunkRequest {
            parts: vec![own, last],
            ..own.into()
        };
        let mut responses = node.get(several(own)).expect("read").parts;
        responses.push(node.get(own.into()).expect("read"));
        for response in responses {
            assert_eq!(response.place, None);
            assert_eq!(
                &ChunkRange::try_from(response).expect("matching CRCs").payload()[..],
                b"public\0\0\0\0\0\0"
            );
        }
        for part in [
            other,
            ChunkPart {
                ticket: None,
                ..other
            },
            ChunkPart {
                ticket: own.ticket,
                ..other
            },
            ChunkPart { length: 7, ..own },
        ] {
            for request in [part.into(), several(part)] {
                let response = node
                    .get(GetChunkRequest {
                        session: self.trusted.id.0,
                        ..request
                    })
                    .expect("a response");
                assert_eq!(response.status(), ChunkStatus::Denied);
                assert!(response.payload.is_empty() && response.parts.is_empty());
            }
        }
        for (as_relay, report) in [(false, None), (true, None), (false, Some(RelayReport::default()))] {
            let put = PutChunkRequest {
                as_relay,
                report,
                ..(&chunk(self.trusted.id, 2, "forged")).into()
            };
            assert_eq!(node.put(put), Ok(ChunkStatus::Denied));
        }
    }

    fn try_own_chunks(&mut self) {
        let client = &mut self.confined;
        let mut adoption = write(
            &chunk(self.trusted.id, 1, "publicsecret"),
            &[self.a.file, self.a.file],
        );
        for _ in 0..2 {
            let call = client.mutation(&adoption);
            let (reply, _) = client.call(&call);
            assert!(
                matches!(
                    reply,
                    ClientResponse::Outcome(Err(_)) | ClientResponse::Refused(Refusal::Invalid { .. })
                ),
                "{reply:?}"
            );
            adoption.chunks.clear();
        }
        let own = chunk(client.id, 1, "my own");
        assert_eq!(client.connection.put((&own).into()), Ok(ChunkStatus::Ok));
        let read = GetChunkRequest {
            chunk: Some(own.id().into()),
            length: 6,
            ..GetChunkRequest::default()
        };
        assert_eq!(client.connection.get(read).expect("read").payload, "my own");
        assert_eq!(client.mutate(&write(&own, &[self.b.file])), Err(FsError::Stale));
        client.mutate(&write(&own, &[self.a.file])).expect("write");
        assert_eq!(client.connection.put((&own).into()), Ok(ChunkStatus::Ok));
        let forged = chunk(client.id, 1, "forged");
        assert_eq!(client.connection.put((&forged).into()), Ok(ChunkStatus::Denied));
    }

    fn try_operations(&mut self) {
        let a = self.a;
        let b = self.b;
        let client = &mut self.confined;
        let [inside, mut outside] = [a, b].map(|tree| {
            calls::changes(
                client.id,
                tree,
                lookup(&mut self.trusted, tree.root, "file").content_version,
            )
        });
        let from = self.trusted.id;
        let inodes = vec![b.file];
        outside.push(Command::single(Operation::ReclaimLocks { from, inodes }));
        let files = vec![(b.file, Vec::new())];
        outside.push(Command::single(Operation::ReclaimSharedLocks { from, files }));
        outside.push(Command::single(Operation::Resume(vec![
            quorumfs_proto::command::Predecessor {
                session: from,
                key: quorumfs_proto::Sha256::of(&SECRET.0),
                sent: vec![u64::MAX],
            },
        ])));
        let creation = Operation::DeferredCreation {
            at: Default::default(),
            inode: b.file,
            default_acl: Default::default(),
        };
        outside.push(Command::of(vec![creation, calls::create(b.root)]));
        let removal = Operation::DeferredRemoval {
            at: Default::default(),
            inode: b.file,
            other: None,
            tenure: Tenure::ended(client.id),
            seen: vec![Seen::unknown(b.file)],
        };
        let unlink = Operation::Unlink {
            parent: Target::Inode(b.root),
            name: name("file"),
            held: OpenBySender::No,
        };
        outside.push(Command::of(vec![removal, unlink]));
        let ignored = calls::ignored(b);
        let forbidden = calls::forbidden(a, self.snapshot);
        let tried = outside
            .iter()
            .flat_map(|command| &command.operations)
            .chain(&ignored)
            .chain(&forbidden);
        calls::assert_complete(&Vec::from_iter(tried.cloned()));
        let across = [calls::transfers(a, b), calls::transfers(b, a)].concat();
        for command in outside.into_iter().chain(across.into_iter().map(Command::single)) {
            assert_eq!(client.mutate(&command), Err(FsError::Stale), "{command:?}");
        }
        for command in calls::transfers(b.in_snapshot(self.snapshot), a)
            .into_iter()
            .map(Command::single)
        {
            assert!(client.mutate(&command).is_err(), "{command:?}");
        }
        for command in forbidden.into_iter().map(Command::single) {
            assert_eq!(client.mutate(&command), Err(FsError::NotPermitted), "{command:?}");
        }
        for command in ignored.into_iter().map(Command::single) {
            assert_eq!(
                client.mutate(&command).unwrap_or_default().touched,
                [],
                "{command:?}"
            );
        }
        for command in inside {
            assert_eq!(client.mutate(&command).err(), None, "{command:?}");
        }
    }

    fn try_notices(&mut self) {
        let a = self.a;
        let b = self.b;
        let client = &mut self.confined;
        let session = client.id;
        let unlink = |tree: Tree, entry| Operation::Unlink {
            parent: Target::Inode(tree.root),
            name: name(entry),
            held: OpenBySender::No,
        };
        let named = lookup(client, a.root, "named").inode;
        self.trusted
            .mutate(&Command::of(vec![unlink(a, "named"), unlink(b, "file")]))
            .expect("unlink");
        let asked = client
            .call(&ClientRequest::KeepAlive { session })
            .1
            .unlinked
            .expect("a question")
            .inodes;
        assert!(
            asked.contains(&named.0) && !asked.contains(&b.file.0),
            "{asked:?}"
        );

        // The client keeps its lease on a directory that moves to `b` and then gets a new name in it.
        let inode = lookup(client, a.root, "leaving").inode;
        client.takes_leases = true;
        client.query(&Query::Attributes { inode }).expect("get a lease");
        let rename = Operation::Rename {
            from_parent: Target::Inode(a.root),
            from_name: name("leaving"),
            to_parent: Target::Inode(b.root),
            to_name: name("left"),
            mode: RenameMode::Replace,
            held: OpenBySender::No,
        };
        let trusted = &mut self.trusted;
        std::thread::scope(|scope| {
            let changing = scope.spawn(|| {
                for operation in [rename, calls::create(inode)] {
                    trusted.mutate(&Command::single(operation)).expect("change");
                }
            });
            wait_for("the changes are made", HANG, || {
                client.call(&ClientRequest::RenewLeases { session });
                for recall in std::mem::take(&mut client.recalls) {
                    if let RecallScope::Inodes(inodes) = &recall.scope {
                        assert!(
                            inodes.iter().all(|recalled| recalled.names.is_empty()),
                            "{recall:?}"
                        );
                    }
                    client.call(&ClientRequest::ReturnLeases {
                        session,
                        number: recall.number,
                        released: Vec::new(),
                    });
                }
                changing.is_finished()
            });
        });
        assert_eq!(client.query(&Query::Attributes { inode }), Err(FsError::Stale));
    }
}
