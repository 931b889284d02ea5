//! Calls that a node refuses as invalid, with and without a feature level.

use quorumfs_client::Cluster as _;
use quorumfs_proto::command::Target;
use quorumfs_proto::{
    ClientRequest, ClientResponse, Command, FsError, InodeNumber, Name, Operation, Query, Refusal, level,
};

use crate::calls::{connect, created, make};
use crate::fake::{Act, Fake};

/// The wording of the releases that send no level.
const UNDECODABLE: &str = "malformed quorumfs_proto::call::Call: Serde Deserialization Error";
const OTHER: &str = "another reason";

fn refuse(fake: &Fake, level: Option<u32>, reason: &'static str, is_refused: fn(&ClientRequest) -> bool) {
    fake.world.lock().level = level;
    fake.on_call(move |_, call| {
        if is_refused(call) {
            Act::ScriptedReply(ClientResponse::Refused(Refusal::Invalid {
                reason: reason.into(),
            }))
        } else {
            Act::Normal
        }
    });
}

/// Returns levels, reasons and the errors that they cause for a call of the level `needed`. The last two
/// cases stand for the return of an older leader.
fn cases(needed: u32) -> [(Option<u32>, &'static str, FsError); 5] {
    [
        (None, OTHER, FsError::InvalidArgument),
        (Some(needed - 1), OTHER, FsError::NotSupported),
        (Some(needed), UNDECODABLE, FsError::InvalidArgument),
        (None, UNDECODABLE, FsError::NotSupported),
        (None, OTHER, FsError::InvalidArgument),
    ]
}

fn remove() -> Command {
    Command::single(Operation::Remove {
        parent: Target::Inode(InodeNumber(1)),
        name: Name::new("a").unwrap(),
    })
}

fn is_remove(call: &ClientRequest) -> bool {
    matches!(call, ClientRequest::Mutate(mutation) if mutation.command == remove())
}

#[tokio::test(crate = "quorumfs_machines")]
async fn level_decides_error_of_command() {
    let fake = Fake::start(1).await;
    let client = connect(&fake, None).await;
    for (level, reason, error) in cases(level::CONDITIONS) {
        refuse(&fake, level, reason, is_remove);
        assert_eq!(
            client.mutate(remove(), &[]).await,
            Err(error),
            "{level:?}, {reason}"
        );
    }
}

#[tokio::test(crate = "quorumfs_machines")]
async fn level_decides_error_of_query() {
    let fake = Fake::start(1).await;
    let client = connect(&fake, None).await;
    for (level, reason, error) in cases(level::NEWEST) {
        refuse(&fake, level, reason, |call| {
            matches!(call, ClientRequest::Query(_))
        });
        let reply = client.query_covered(Query::SpaceAdvice).await;
        assert_eq!(reply.value, Err(error), "{level:?}, {reason}");
    }
}

#[tokio::test(crate = "quorumfs_machines")]
async fn command_works_after_upgrade() {
    for level in [None, Some(level::CONDITIONS - 1)] {
        let fake = Fake::start(2).await;
        let client = connect(&fake, None).await;
        refuse(&fake, level, UNDECODABLE, is_remove);
        assert_eq!(client.mutate(remove(), &[]).await, Err(FsError::NotSupported));
        fake.world.lock().elect(Some(1));
        refuse(&fake, Some(level::NEWEST), OTHER, |_| false);
        client.mutate(remove(), &[]).await.unwrap();
        assert_eq!(fake.world.lock().sessions.len(), 1);
    }
}

#[tokio::test(crate = "quorumfs_machines")]
async fn oldest_leader_gets_session_without_key() {
    let fake = Fake::start(1).await;
    refuse(&fake, None, UNDECODABLE, |call| {
        matches!(call, ClientRequest::OpenSessionWithKey { .. })
    });
    let client = connect(&fake, None).await;
    created(client.mutate(make("a"), &[]).await);
}
