//! Tests of the results that an ended session gets for its mutations.

use quorumfs_proto::command::*;
use quorumfs_proto::*;

use super::support::*;
use crate::*;

#[test]
fn ended_session_reports_undecided_mutations() {
    let mut node = Node::with_sessions(1);
    let session = SessionId(1);
    let make = |node: &mut Node, name: &str| {
        let create = create(InodeNumber::ROOT, name, NewKind::File);
        node.mutation(session, Command::single(create))
    };
    let decided = make(&mut node, "decided");
    let outcome = node.apply(LogBody::Call(decided.clone())).result;
    let undecided = make(&mut node, "undecided");
    let later = make(&mut node, "later");
    node.apply(LogBody::EndSession { session });
    let mut told = |mutation: &call::Mutation| node.apply(LogBody::Call(mutation.clone())).result;
    for _ in 0..2 {
        assert_eq!(told(&undecided), ApplyResult::NeverDecided, "the lane shows it");
        assert_eq!(told(&decided), outcome);
        assert_eq!(
            told(&later),
            ApplyResult::UnknownSession,
            "the lane does not get there"
        );
    }
    node.apply(LogBody::ForgetSession { session });
    for mutation in [decided, undecided] {
        let told = node.apply(LogBody::Call(mutation)).result;
        assert_eq!(told, ApplyResult::UnknownSession, "nobody remembers its lanes");
    }
}
