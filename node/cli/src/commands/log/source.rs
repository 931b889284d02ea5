//! Reads pages of the journal. For `--follow` it outlasts elections and dead nodes, because a cursor is valid
//! on every node.
//!
//! Invariant: the first request is not repeated, so a wrong address or credential fails at once.

use std::io::ErrorKind;
use std::os::fd::AsFd as _;
use std::time::Duration;

use nix::poll::{PollFd, PollFlags, poll};
use quorumfs_api::endpoints::{ListNodes, ReadJournal};
use quorumfs_api::errors::ErrorCode;
use quorumfs_api::journal::JournalView;
use quorumfs_api_client::node_search::next_addresses;
use quorumfs_api_client::{Node, Reply, has_any_error_code, has_error_code, is_error_response};
use quorumfs_local::output::say_aside;

/// A node that works responds sooner: it waits 5 s for news, and 10 s for a quorum.
const RESPONSE_TIME_MAX: Duration = Duration::from_secs(20);
const RETRY_PAUSE: Duration = Duration::from_millis(500);

pub struct Source {
    given: Node,
    follows: bool,
    /// With `follows`, after the first response: the given nodes, and then the other members.
    nodes: Vec<Node>,
    /// The position of the node that is asked.
    current: usize,
}

impl Source {
    pub fn new(node: &Node, follows: bool) -> Source {
        Source {
            given: node.with_timeout(follows.then_some(RESPONSE_TIME_MAX)),
            follows,
            nodes: Vec::new(),
            current: 0,
        }
    }

    pub fn read(&mut self, request: ReadJournal<'_>) -> anyhow::Result<Reply<JournalView>> {
        if self.nodes.is_empty() {
            let reply = self.given.reply(request).map_err(explain_old_node)?;
            if self.follows {
                self.nodes = self.members();
            }
            return Ok(reply);
        }
        let mut is_interrupted = false;
        loop {
            require_open_output()?;
            match self.nodes[self.current].reply(request) {
                Ok(reply) => {
                    if is_interrupted {
                        say_aside!("continuing where the log was interrupted");
                    }
                    return Ok(reply);
                }
                Err(error) if self.is_final(&error) => return Err(error),
                Err(error) if !is_interrupted => say_aside!("trying again: {error:#}"),
                Err(_) => {}
            }
            is_interrupted = true;
            self.current = (self.current + 1) % self.nodes.len();
            std::thread::sleep(RETRY_PAUSE);
        }
    }

    /// Returns a client for each known node. A user may not list the members, and keeps the given ones.
    fn members(&self) -> Vec<Node> {
        let members = self.given.call(ListNodes).unwrap_or_default();
        let addresses = next_addresses(&self.given, members.into_iter().map(|member| member.http_address));
        let nodes = addresses.iter().map(|address| self.given.member(address));
        nodes.flatten().collect()
    }

    /// Whether repeating the request is useless. Another member may be older than the given nodes, or may not
    /// know their credential.
    fn is_final(&self, error: &anyhow::Error) -> bool {
        self.current < self.given.addresses().len()
            && is_error_response(error)
            && !has_any_error_code(error, &[ErrorCode::Unavailable, ErrorCode::NotReady])
    }
}

fn explain_old_node(error: anyhow::Error) -> anyhow::Error {
    if has_error_code(&error, ErrorCode::NoSuchEndpoint) {
        error.context("this node keeps no journal of changes; upgrade the cluster")
    } else {
        error
    }
}

/// Fails like a write if the reader of the output has exited. A quiet log would never notice otherwise.
fn require_open_output() -> std::io::Result<()> {
    let stdout = std::io::stdout();
    let mut polled = [PollFd::new(stdout.as_fd(), PollFlags::empty())];
    let has_event = poll(&mut polled, 0u8).is_ok_and(|ready| ready > 0);
    if has_event
        && polled[0]
            .revents()
            .is_some_and(|events| events.contains(PollFlags::POLLERR))
    {
        return Err(ErrorKind::BrokenPipe.into());
    }
    Ok(())
}
