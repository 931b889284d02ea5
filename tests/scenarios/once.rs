//! P4: a retried call takes effect once and gets the same reply as the first attempt.

use bytes::Bytes;
use quorumfs_proto::call::{ClientResponse, Mutation};
use quorumfs_proto::command::{
    Command, IfExists, NewKind, OpenBySender, Operation, Privileges, RenameMode, Target,
};
use quorumfs_proto::{
    ChunkBody, ChunkId, Extent, FsError, InodeNumber, Name, NewChunk, OperationResult, Query, Reply, Sha256,
};
use quorumfs_tests::Cluster;
use quorumfs_tests::wire_client::{WireClient, create_in_root};

use super::mount::Mount;
use super::stage::stage;

const ROOT: Target = Target::Inode(InodeNumber::ROOT);

fn name(text: &str) -> Name {
    Name::new(Bytes::copy_from_slice(text.as_bytes())).expect("a valid name")
}

fn unlink(text: &str) -> Operation {
    Operation::Unlink {
        parent: ROOT,
        name: name(text),
        held: OpenBySender::No,
    }
}

fn inode_of(reply: &ClientResponse) -> InodeNumber {
    match reply {
        ClientResponse::Outcome(Ok(outcome)) => match outcome.results[0] {
            OperationResult::Entry { inode, .. } => inode,
            ref other => panic!("not an entry: {other:?}"),
        },
        other => panic!("refused: {other:?}"),
    }
}

fn append(client: &WireClient, lane: u16, inode: InodeNumber, text: &'static str) -> Mutation {
    let id = ChunkId {
        session: client.session(),
        counter: 1,
    };
    let length = text.len() as u32;
    let chunk = NewChunk {
        id,
        length,
        sha256: Sha256::of(text.as_bytes()),
        body: ChunkBody::Inline(Bytes::from_static(text.as_bytes())),
    };
    let operation = Operation::Append {
        inode: Target::Inode(inode),
        extents: vec![Extent {
            file_offset: 0,
            length,
            chunk: id,
            chunk_offset: 0,
        }],
        privileges: Privileges::Keep,
    };
    let command = Command {
        chunks: vec![chunk],
        operations: vec![operation],
    };
    client.mutation(lane, 1, command)
}

#[test]
fn p4_retry_gets_first_outcome() {
    let sandbox = stage("p4-wire");
    let cluster = Cluster::start(&sandbox);
    let client = WireClient::connect(&cluster.members());
    // Each call uses its own lane, because a lane remembers only its last reply.
    let mut done: Vec<(&str, Mutation, ClientResponse)> = Vec::new();
    let mut send = |what: &'static str, make: &dyn Fn(u16) -> Mutation| {
        let mutation = make(u16::try_from(done.len()).expect("lanes enough"));
        let reply = client.mutate(&mutation);
        done.push((what, mutation, reply.clone()));
        reply
    };
    send("mkdir", &|lane| {
        client.operation(lane, 1, create_in_root("directory", NewKind::Directory))
    });
    let file = inode_of(&send("exclusive create", &|lane| {
        client.operation(lane, 1, create_in_root("file", NewKind::File))
    }));
    send("append", &|lane| append(&client, lane, file, "once"));
    let link = Operation::Link {
        inode: Target::Inode(file),
        parent: ROOT,
        name: name("link"),
        existing: IfExists::Refuse,
    };
    send("link", &|lane| client.operation(lane, 1, link.clone()));
    let rename = Operation::Rename {
        from_parent: ROOT,
        from_name: name("link"),
        to_parent: ROOT,
        to_name: name("renamed"),
        mode: RenameMode::Replace,
        held: OpenBySender::No,
    };
    send("rename", &|lane| client.operation(lane, 1, rename.clone()));
    send("unlink", &|lane| client.operation(lane, 1, unlink("file")));
    let refused = send("mkdir that is refused", &|lane| {
        client.operation(lane, 1, create_in_root("directory", NewKind::Directory))
    });
    assert_eq!(refused, ClientResponse::Outcome(Err(FsError::Exists)));
    let refused = send("unlink that is refused", &|lane| {
        client.operation(lane, 1, unlink("later"))
    });
    assert_eq!(refused, ClientResponse::Outcome(Err(FsError::NotFound)));
    // Both rejected calls would now succeed, but their results must not change.
    let removal = Operation::RemoveDirectory {
        parent: ROOT,
        name: name("directory"),
    };
    send("rmdir", &|lane| client.operation(lane, 1, removal.clone()));
    send("mknod", &|lane| {
        client.operation(lane, 1, create_in_root("later", NewKind::Fifo))
    });
    for (what, _, reply) in &done {
        assert!(matches!(reply, ClientResponse::Outcome(_)), "{what}: {reply:?}");
    }

    let repeat_all = |when: &str| {
        for (what, mutation, first) in &done {
            assert_eq!(&client.mutate(mutation), first, "{what}, repeated {when}");
        }
    };
    repeat_all("at once");
    let old = cluster.leader();
    cluster.kill(old);
    cluster.leader();
    repeat_all("at another leader");
    cluster.start_node(old);
    cluster.kill_all();
    cluster.start_all();
    cluster.wait_ready();
    repeat_all("after a restart of all nodes");

    let lookup = |text: &str| Query::Lookup {
        parent: InodeNumber::ROOT,
        name: name(text),
    };
    let Reply::Attributes(renamed) = client.query(lookup("renamed")) else {
        panic!("a lookup answers attributes")
    };
    assert_eq!(
        (renamed.inode, renamed.size, renamed.links),
        (file, 4, 1),
        "appended once, linked once, unlinked once"
    );
    let Reply::Attributes(later) = client.query(lookup("later")) else {
        panic!("a lookup answers attributes")
    };
    assert_eq!(later.links, 1);
    let mount = Mount::new(&cluster);
    assert_eq!(mount.read("renamed").expect("read"), b"once");
    assert!(mount.stat("directory") == Err(FsError::NotFound));
    mount.unmount();
}
