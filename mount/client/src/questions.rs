//! Asks nodes who leads.
//!
//! Invariants: each node has at most one open question. A question outlasts its round and ends only with its
//! connection, so a slow lookup, handshake or node delays the answer, but cannot prevent it.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use futures::StreamExt as _;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use quorumfs_wire::{DiscoverRequest, DiscoverResponse};
use tonic::{Request, Status};

use crate::connector::{Connector, NodeClient, Purpose};

/// The address of a node, and its answer.
type Answer = (String, Result<DiscoverResponse, Status>);

/// The connections and the open questions of a search.
#[derive(Default)]
pub(crate) struct Questions {
    clients: HashMap<String, NodeClient>,
    unanswered: BTreeSet<String>,
    answers: FuturesUnordered<BoxFuture<'static, Answer>>,
}

impl Questions {
    /// Asks the nodes at `addresses` that have no open question.
    pub(crate) fn ask(&mut self, connector: &Connector, addresses: Vec<String>) {
        self.clients.retain(|address, _| addresses.contains(address));
        for address in addresses {
            if !self.unanswered.insert(address.clone()) {
                continue;
            }
            let client = match self.clients.get(&address) {
                Some(client) => Ok(client.clone()),
                None => connector.client(&address, Purpose::Control),
            };
            self.clients
                .extend(client.iter().map(|client| (address.clone(), client.clone())));
            let request = connector.with_token(Request::new(DiscoverRequest {}));
            self.answers.push(Box::pin(async move {
                let answer = async { Ok(client?.discover(request).await?.into_inner()) };
                (address, answer.await)
            }));
        }
    }

    /// Returns the next answer, unless no question is open or `patience` passes first.
    pub(crate) async fn next(&mut self, patience: Duration) -> Option<Answer> {
        let (address, answer) = tokio::time::timeout(patience, self.answers.next()).await.ok()??;
        self.unanswered.remove(&address);
        if answer.is_err() {
            self.clients.remove(&address);
        }
        Some((address, answer))
    }

    /// Returns the addresses with an open question.
    pub(crate) fn unanswered(&self) -> &BTreeSet<String> {
        &self.unanswered
    }

    /// Withdraws the open questions, whose answers would be outdated in the next search. The connections
    /// stay.
    pub(crate) fn withdraw(&mut self) {
        self.unanswered.clear();
        self.answers.clear();
    }
}
