//! Carries who has made a change from its call to its command, for the journal.
//!
//! A front end runs each call [`as_author`]. The filesystem keeps the [`Author::current`] with whatever it
//! buffers or defers, and sends each command [`with_authors`].
//!
//! Invariant: no command gets an author by default, because the task that sends it may work for somebody
//! else. Spawned tasks inherit no author either.

use std::sync::Arc;

use bytes::Bytes;
use quorumfs_proto::codec;
use quorumfs_proto::journal::{Actor, Claims};

tokio::task_local! {
    static AUTHOR: Author;
    static CLAIMS: Bytes;
}

/// The one for whom a call is made.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Author {
    /// Nobody knows, or there are several.
    #[default]
    Unknown,
    /// A user on a mount's machine.
    Uid(u32),
    /// An HTTP client of a node.
    Stated(Arc<Actor>),
}

impl Author {
    /// Returns the author of the call that the current task serves.
    pub fn current() -> Author {
        AUTHOR.try_with(Author::clone).unwrap_or_default()
    }

    /// Whether one command can name both this author and `other`.
    pub fn may_share_command(&self, other: &Author) -> bool {
        self.actor() == other.actor()
    }

    fn actor(&self) -> Option<&Actor> {
        match self {
            Author::Stated(actor) => Some(actor.as_ref()),
            Author::Unknown | Author::Uid(_) => None,
        }
    }

    fn uid(&self) -> Option<u32> {
        match self {
            Author::Uid(uid) => Some(*uid),
            Author::Unknown | Author::Stated(_) => None,
        }
    }
}

/// Runs `work` as a call of `author`.
pub fn as_author<Work: Future>(author: Author, work: Work) -> impl Future<Output = Work::Output> {
    AUTHOR.scope(author, work)
}

/// The authors of a command's operations.
#[derive(Clone, Debug, Default)]
pub struct Authors(Vec<(usize, Author)>);

impl Authors {
    /// Returns those of a command that `author` has made alone.
    pub fn only(author: Author) -> Authors {
        Authors(vec![(0, author)])
    }

    /// Records that `author` has made the operations from `position` on. The positions must ascend.
    pub fn add(&mut self, position: usize, author: &Author) {
        if self.0.last().is_none_or(|(_, last)| last != author) {
            self.0.push((position, author.clone()));
        }
    }

    fn claims(&self) -> Claims {
        let mut claims = Claims::default();
        if let [(0, only)] = &self.0[..] {
            claims.actor = only.actor().cloned();
        }
        for (position, author) in &self.0 {
            if claims.uids.last().and_then(|(_, uid)| *uid) != author.uid()
                && let Ok(position) = u16::try_from(*position)
            {
                claims.uids.push((position, author.uid()));
            }
        }
        claims
    }
}

/// Runs `sending`, which sends one command, and no other, whose operations have these `authors`.
pub fn with_authors<Work: Future>(
    authors: &Authors,
    sending: Work,
) -> impl Future<Output = Work::Output> + use<Work> {
    let claims = authors.claims();
    let encoded = if claims == Claims::default() {
        Bytes::new()
    } else {
        codec::encode(&claims)
    };
    CLAIMS.scope(encoded, sending)
}

/// Returns the encoded [`Claims`] of the command that the current task sends, for [`crate::Cluster`].
pub fn current_claims() -> Bytes {
    CLAIMS.try_with(Bytes::clone).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use quorumfs_proto::journal::{Door, Origin, Principal};

    use super::*;

    fn token(id: u64) -> Author {
        Author::Stated(Arc::new(Actor {
            principal: Principal::Token(id),
            door: Door::Rest,
            origin: Origin::default(),
        }))
    }

    async fn sent(each: &[Author]) -> Claims {
        let mut authors = Authors::default();
        for (position, author) in each.iter().enumerate() {
            authors.add(position, author);
        }
        with_authors(&authors, async {
            Claims::received(&current_claims(), each.len())
        })
        .await
    }

    #[tokio::test]
    async fn only_changes_of_the_uid_are_sent() {
        use Author::{Uid, Unknown};
        let claims = sent(&[Unknown, Uid(7), Uid(7), Unknown, Uid(0)]).await;
        assert_eq!(claims.uids, [(1, Some(7)), (3, None), (4, Some(0))]);
    }

    #[tokio::test]
    async fn an_actor_is_stated_only_for_a_whole_command() {
        assert_eq!(sent(&[token(1), token(1)]).await.actor.as_ref(), token(1).actor());
        assert_eq!(sent(&[token(1), token(2)]).await.actor, None);
        assert_eq!(sent(&[token(1), Author::Unknown]).await.actor, None);
    }

    #[tokio::test]
    async fn neither_commands_nor_tasks_inherit_the_author() {
        let call = async {
            assert_eq!(Author::current(), Author::Uid(7));
            assert!(current_claims().is_empty());
            quorumfs_runtime::spawn(async { Author::current() }).await
        };
        assert_eq!(as_author(Author::Uid(7), call).await.unwrap(), Author::Unknown);
    }
}
