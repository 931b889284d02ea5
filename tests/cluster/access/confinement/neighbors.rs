//! A modified client that stays in its directory cannot harm the rest of the cluster from there.

use quorumfs_proto::command::{OpenBySender, Target};
use quorumfs_proto::lease::RecallScope;
use quorumfs_proto::{
    Chunk, ChunkBody, ClientRequest, ClientResponse, Command, InodeNumber, Operation, Query, Refusal,
};
use quorumfs_tests::Sandbox;
use quorumfs_tests::environment::{HANG, wait_for};
use quorumfs_wire::{ChunkStatus, PutChunkRequest, RelayReport};

use super::client::Session;
use super::{Setting, assert_invalid, calls, chunk, lookup, write};

/// Returns a session that is confined to `directory`, and the inode of that directory.
fn confined_to(setting: &Setting, directory: &str) -> (Session, InodeNumber) {
    let session = setting.session(&setting.token(directory, "write", directory).1);
    let grant = session.connection.discover().expect("discover").expect("a grant");
    (session, InodeNumber(grant.root))
}

/// Keeps the session alive and claims progress, but responds to nothing.
fn stall(client: &mut Session) {
    let (reply, _) = client.call(&ClientRequest::KeepAlive { session: client.id });
    assert!(matches!(reply, ClientResponse::Session(_)), "{reply:?}");
    let report = PutChunkRequest {
        report: Some(RelayReport::default()),
        ..(&chunk(client.id, 1, "unsent")).into()
    };
    assert_eq!(client.connection.put(report), Ok(ChunkStatus::NotFound));
}

#[test]
fn false_checksums_are_refused() {
    let sandbox = Sandbox::light("false-checksums");
    let setting = Setting::start(&sandbox);
    let (mut client, root) = confined_to(&setting, "a");
    let file = [lookup(&mut client, root, "file").inode];
    let [first, second] = ["before", "second"].map(|data| chunk(client.id, 1, data));
    let inline = |chunk: &Chunk| {
        let mut command = write(chunk, &file);
        command.chunks[0].body = ChunkBody::Inline(chunk.payload().clone());
        command
    };
    let forged = Chunk::with_sha256(first.id(), first.sha256(), "forged".into()).expect("a chunk");
    assert_eq!(client.connection.put((&forged).into()), Ok(ChunkStatus::Corrupt));
    let call = client.mutation(&inline(&forged));
    assert_invalid(&mut client, &call);

    assert_eq!(client.connection.put((&first).into()), Ok(ChunkStatus::Ok));

    let mut longer = write(&first, &file);
    longer.chunks[0].length += 1;
    for command in [write(&second, &file), longer] {
        let (reply, _) = client.call(&client.mutation(&command));
        assert_eq!(
            reply,
            ClientResponse::Refused(Refusal::PutAgain {
                chunks: vec![first.id()]
            })
        );
    }
    client.mutate(&write(&first, &file)).expect("write");
    let call = client.mutation(&inline(&second));
    setting.cluster.wait_at_rest();
    assert_invalid(&mut client, &call);
}

/// The nodes compute the digest of a chunk that comes without one, and remember those of full-size chunks.
#[test]
fn a_second_put_cannot_give_a_full_size_chunk_another_digest() {
    let sandbox = Sandbox::light("second-digest");
    let setting = Setting::start(&sandbox);
    let (mut client, root) = confined_to(&setting, "a");
    let file = [lookup(&mut client, root, "file").inode];
    let id = chunk(client.id, 1, "any").id();
    let [first, second] = [1, 2].map(|byte| Chunk::new(id, vec![byte; 1 << 20].into()).expect("a chunk"));
    let put = |client: &Session, chunk: &Chunk| {
        let mut request = PutChunkRequest::from(chunk);
        request.sha256.clear();
        client.connection.put(request)
    };
    for chunk in [&first, &second] {
        assert_eq!(put(&client, chunk), Ok(ChunkStatus::Ok));
    }
    let (reply, _) = client.call(&client.mutation(&write(&second, &file)));
    assert_eq!(
        reply,
        ClientResponse::Refused(Refusal::PutAgain { chunks: vec![id] })
    );
    client.mutate(&write(&first, &file)).expect("write");
    setting.cluster.wait_at_rest();
    assert_eq!(put(&client, &second), Ok(ChunkStatus::Denied));
}

#[test]
fn others_deleted_files_are_freed() {
    let sandbox = Sandbox::light("late-replies");
    let setting = Setting::start(&sandbox);
    let (mut client, root) = confined_to(&setting, "a");
    let (mut neighbor, other_root) = confined_to(&setting, "b");
    let own = lookup(&mut client, root, "file").inode;
    let other = lookup(&mut neighbor, other_root, "file").inode;
    for (session, parent) in [(&mut client, root), (&mut neighbor, other_root)] {
        let unlink = Operation::Unlink {
            parent: Target::Inode(parent),
            name: calls::name("file"),
            held: OpenBySender::No,
        };
        session.mutate(&Command::single(unlink)).expect("unlink");
    }
    wait_for("the neighbor's file is freed", HANG, || {
        stall(&mut client);
        let release = Operation::ReleaseUnlinked { inodes: vec![other] };
        neighbor.mutate(&Command::single(release)).expect("release");
        neighbor.query(&Query::Attributes { inode: other }).is_err()
    });
    client
        .query(&Query::Attributes { inode: own })
        .expect("a late client keeps its files");
}

#[test]
fn move_into_quota_recalls_its_leases() {
    let sandbox = Sandbox::light("moved-usage");
    let setting = Setting::start(&sandbox);
    let rest = setting.cluster.http(1);
    rest.ask("PUT", "/settings", r#"{"eviction_s": 3}"#)
        .expect(&[200, 204]);
    for directory in ["a", "b/full"] {
        rest.ask("PUT", &format!("/quota/{directory}"), r#"{"inodes": 100000}"#)
            .expect(&[200, 204]);
    }
    // The token is ready once the quotas are counted too.
    let (mut client, root) = confined_to(&setting, "a/full");
    let directory = lookup(&mut client, root, "sub").inode;
    client.takes_leases = true;
    let (_, response) = client.call(&client.mutation(&Command::single(calls::create(directory))));
    assert!(response.lease.expect("a lease").writes.contains(&directory.0));

    std::thread::scope(|scope| {
        let mover =
            scope.spawn(|| rest.ask_with("MOVE", "/dav/b/full", &[("destination", "/dav/a/moved")], ""));
        wait_for("the lease is recalled", HANG, || {
            stall(&mut client);
            let is_recall = |scope: &RecallScope| matches!(scope, RecallScope::Writes(inodes) if inodes.contains(&directory));
            client.recalls.iter().any(|sent| is_recall(&sent.scope))
        });
        assert!(!mover.is_finished());
        drop(client);
        mover.join().expect("the request ends").expect(&[201]);
    });
}

#[test]
fn kept_leases_block_no_neighbor() {
    let sandbox = Sandbox::light("kept-leases");
    let setting = Setting::start(&sandbox);
    let rest = setting.cluster.http(1);
    let set_eviction = |seconds: u32| {
        rest.ask("PUT", "/settings", &format!(r#"{{"eviction_s": {seconds}}}"#))
            .expect(&[200, 204]);
    };
    set_eviction(60);
    let (mut client, root) = confined_to(&setting, "a");
    let directory = lookup(&mut client, root, "empty").inode;
    client.takes_leases = true;
    let (_, response) = client.call(&client.mutation(&Command::single(calls::create(directory))));
    assert!(response.lease.expect("a lease").writes.contains(&directory.0));

    rest.ask("PUT", "/quota/b", r#"{"inodes": 1000}"#)
        .expect(&[200, 204]);
    let (_, neighbor) = setting.token("neighbor", "write", "b");
    // Both moves cross the boundary of `b`.
    for (from, to) in [("/dav/b/empty", "/dav/moved"), ("/dav/moved", "/dav/b/empty")] {
        rest.ask_with("MOVE", from, &[("destination", to)], "")
            .expect(&[201]);
    }
    stall(&mut client);
    let recall = RecallScope::Writes(vec![directory]);
    assert!(client.recalls.iter().all(|sent| sent.scope != recall));

    set_eviction(3);
    std::thread::scope(|scope| {
        let administrator = scope.spawn(|| {
            let made: serde_json::Value = rest
                .ask("POST", "/snapshots", r#"{"name": "now"}"#)
                .expect(&[201])
                .json();
            assert_eq!(made["unfinished_tokens"][0], "a");
            for (path, status) in [("b/file", 200), ("a/file", 409)] {
                rest.ask("POST", &format!("/upload/{path}"), "changed")
                    .expect(&[200, 201, 204]);
                rest.ask("POST", &format!("/restore/{path}"), r#"{"snapshot": "now"}"#)
                    .expect(&[status]);
            }
            // This restore revives the neighbor's token.
            rest.delete("/dav/b").expect(&[204]);
            rest.ask("POST", "/restore/b", r#"{"snapshot": "now"}"#)
                .expect(&[200]);
            wait_for("the copy is counted", HANG, || {
                let leader = setting.connect(setting.cluster.leader(), Some(&neighbor));
                leader.discover().is_ok()
            });
            let mut neighbor = setting.session(&neighbor);
            let grant = neighbor
                .connection
                .discover()
                .expect("discover")
                .expect("a grant");
            lookup(&mut neighbor, InodeNumber(grant.root), "file");
        });
        wait_for("the requests end", HANG, || {
            stall(&mut client);
            administrator.is_finished()
        });
    });
}
