//! The NTP client: resolves server names and sends one query to each address per round.
//!
//! The servers may be public, so the client follows RFC 4330 (section 10) and RFC 5905 (section 7.4). Rounds
//! are 64 s apart by default. A responsive server is kept without resolving its name again. A server that
//! denies service is never queried again, and a rate-limit response halves the query rate.
//!
//! `sntpc` implements the protocol. It rejects unsolicited responses, unsynchronized servers (leap indicator
//! 3, stratum 16, excessive root distance) and kiss-of-death packets (stratum 0). This module supplies the
//! timeouts and the clock. That clock reads the wall time once and then follows the monotonic clock, so that
//! a jump during a query is not mistaken for an offset.

use std::collections::{HashSet, VecDeque};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use itertools::Itertools as _;
use sntpc::{KissOfDeathCode, NtpContext, NtpResult, NtpTimestampGenerator, get_time};
use sntpc_net_tokio::UdpSocketWrapper;
use tokio::net::UdpSocket;

use super::filter::{Sample, best_estimate};
use crate::replication::rpc::without_errno;

/// Samples of one server that are kept, as in other clients.
const SAMPLES_MAX: usize = 8;
/// A server is dropped after this many consecutive failed queries, because its name may resolve to another
/// address now.
const UNANSWERED_MAX: u32 = 2;
/// Maximum time for a response.
const SAMPLE_TIMEOUT_MS: u64 = 1_500;
/// Maximum time for the system to resolve a name.
const RESOLVE_TIMEOUT_MS: u64 = 5_000;
/// Maximum number of addresses to use from one name, such as a pool.
const ADDRESSES_PER_NAME_MAX: usize = 4;
/// Maximum number of rounds between queries to a server that is rate-limiting this node.
const ROUNDS_APART_MAX: u64 = 64;
/// Maximum size of the list of servers that denied service. Once it is full, no new address is queried.
const DENIED_MAX: usize = 1 << 10;

/// The servers, and the state kept from round to round.
#[derive(Default)]
pub struct NtpServers {
    names: Vec<String>,
    round: u64,
    servers: Vec<Server>,
    /// Servers that denied service.
    denied: HashSet<SocketAddr>,
}

#[derive(Debug)]
struct Server {
    name: String,
    address: SocketAddr,
    /// The newest is last.
    samples: VecDeque<Sample>,
    unanswered: u32,
    /// The number of rounds between queries, and the round of the next query.
    rounds_apart: u64,
    due: u64,
}

/// Why a server gave no sample.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
enum NoSample {
    /// A failure, with its description.
    Failed(String),
    /// The server denied service permanently.
    Denied(String),
    /// The server wants fewer queries.
    TooOften(String),
}

impl NtpServers {
    /// Makes the list of servers; `names` are `HOST:PORT`.
    pub fn new(names: Vec<String>) -> NtpServers {
        NtpServers {
            names,
            ..NtpServers::default()
        }
    }

    /// Queries the servers that are due. Returns the best estimate, or the reason why there is none.
    #[quorumfs_macros::compiled_once]
    pub async fn ask(&mut self) -> Result<Sample, String> {
        self.round += 1;
        let mut reasons = self.find().await;
        let round = self.round;
        let due = self.servers.iter().filter(|server| server.due <= round);
        let answers = futures::future::join_all(due.map(|server| sample(&server.name, server.address))).await;
        let asked = self.servers.iter_mut().filter(|server| server.due <= round);
        let mut is_new = answers.is_empty();
        for (server, answer) in asked.zip(answers) {
            let failures = std::mem::take(&mut server.unanswered);
            match answer {
                Ok(sample) => {
                    is_new = true;
                    server.samples.retain(|older| older.fits(&sample));
                    server.samples.push_back(sample);
                    if server.samples.len() > SAMPLES_MAX {
                        server.samples.pop_front();
                    }
                }
                Err(reason) => {
                    reasons.push(format!("{}: {reason}", label(&server.name, server.address)));
                    match reason {
                        NoSample::Failed(_) => server.unanswered = failures + 1,
                        NoSample::Denied(_) => _ = self.denied.insert(server.address),
                        NoSample::TooOften(_) => {
                            server.rounds_apart = (2 * server.rounds_apart).min(ROUNDS_APART_MAX)
                        }
                    }
                }
            }
            server.due = round + server.rounds_apart;
        }
        self.servers
            .retain(|server| server.unanswered < UNANSWERED_MAX && !self.denied.contains(&server.address));
        let now = Instant::now();
        let estimates = self.servers.iter().filter_map(|server| {
            server
                .samples
                .iter()
                .min_by_key(|sample| sample.uncertainty_us(now))
        });
        if is_new && let Some(best) = best_estimate(estimates.cloned().collect()) {
            return Ok(best);
        }
        Err(format!(
            "no NTP server responds: {}",
            without_errno(&reasons.join("; "))
        ))
    }

    /// Resolves the names that have no server yet. Returns the errors.
    async fn find(&mut self) -> Vec<String> {
        let is_unknown = |name: &&String| !self.servers.iter().any(|server| server.name == **name);
        let unknown: Vec<String> = self.names.iter().filter(is_unknown).cloned().collect();
        let found = futures::future::join_all(unknown.iter().map(|name| resolve(name))).await;
        let mut reasons = Vec::new();
        for (name, found) in unknown.iter().zip(found) {
            let addresses = match found {
                Ok(addresses) => addresses,
                Err(reason) => {
                    reasons.push(format!("{name}: {reason}"));
                    continue;
                }
            };
            for address in addresses {
                if self.denied.contains(&address) || self.denied.len() >= DENIED_MAX {
                    reasons.push(format!("{}: it has denied service", label(name, address)));
                } else if !self.servers.iter().any(|server| server.address == address) {
                    self.servers.push(Server {
                        name: name.clone(),
                        address,
                        samples: VecDeque::new(),
                        unanswered: 0,
                        rounds_apart: 1,
                        due: self.round,
                    });
                }
            }
        }
        reasons
    }
}

/// Returns `HOST:PORT`, and the address if it differs.
fn label(name: &str, address: SocketAddr) -> String {
    let address = address.to_string();
    if name == address {
        address
    } else {
        format!("{name} ({address})")
    }
}

async fn resolve(name: &str) -> Result<Vec<SocketAddr>, String> {
    let timeout = Duration::from_millis(RESOLVE_TIMEOUT_MS);
    let (host, port) = quorumfs_proto::address::split(name);
    let port = port.parse().unwrap_or_default();
    match tokio::time::timeout(timeout, quorumfs_flow::RESOLVER.resolve(host)).await {
        Err(_) => Err(format!("its name was not resolved in {RESOLVE_TIMEOUT_MS} ms")),
        Ok(Err(error)) => Err(error.to_string()),
        Ok(Ok(found)) => Ok(found
            .into_iter()
            .dedup()
            .take(ADDRESSES_PER_NAME_MAX)
            .map(|ip| SocketAddr::new(ip, port))
            .collect()),
    }
}

async fn sample(name: &str, address: SocketAddr) -> Result<Sample, NoSample> {
    let failed = |what: &str, error: std::io::Error| NoSample::Failed(format!("{what}: {error}"));
    let any: SocketAddr = match address {
        SocketAddr::V4(_) => (Ipv4Addr::UNSPECIFIED, 0).into(),
        SocketAddr::V6(_) => (Ipv6Addr::UNSPECIFIED, 0).into(),
    };
    // Use a new socket for each query, so that a late response to an earlier query is never read. Connecting
    // it filters out other hosts and reports a closed port immediately.
    let socket = UdpSocket::bind(any)
        .await
        .map_err(|e| failed("cannot open a socket", e))?;
    socket
        .connect(address)
        .await
        .map_err(|e| failed("it cannot be reached", e))?;
    let socket = UdpSocketWrapper::new(socket);
    let question = get_time(address, &socket, NtpContext::new(SteadyClock::anchored()));
    match tokio::time::timeout(Duration::from_millis(SAMPLE_TIMEOUT_MS), question).await {
        Err(_) => Err(NoSample::Failed(format!("no response in {SAMPLE_TIMEOUT_MS} ms"))),
        Ok(Err(refused)) => Err(no_sample(refused)),
        Ok(Ok(answer)) => Ok(evaluated(&answer, label(name, address))),
    }
}

fn evaluated(answer: &NtpResult, server: String) -> Sample {
    // Seconds with 16 bits of fraction (RFC 5905, short format).
    let short_us = |value: u32| (u64::from(value) * 1_000_000) >> 16;
    Sample {
        offset_us: answer.offset(),
        delay_us: answer.roundtrip(),
        root_us: short_us(answer.root_delay()) / 2 + short_us(answer.root_dispersion()),
        stratum: answer.stratum(),
        at: Instant::now(),
        server,
    }
}

fn no_sample(refused: sntpc::Error) -> NoSample {
    let words = match refused {
        sntpc::Error::KissOfDeath(code) => {
            let told = format!("it refuses service ({})", code.as_str().escape_debug());
            return match code {
                KissOfDeathCode::Deny | KissOfDeathCode::Rstr => NoSample::Denied(told),
                KissOfDeathCode::Rate => NoSample::TooOften(told),
                _ => NoSample::Failed(told),
            };
        }
        sntpc::Error::UnsynchronizedClock => "it is not synchronized itself (leap indicator 3)",
        sntpc::Error::IncorrectStratumHeaders => "it is not synchronized itself (stratum 16)",
        sntpc::Error::ExcessiveRootDistance => "it is too far from a reference clock",
        sntpc::Error::Network => "it cannot be reached, or its port is closed",
        other => &format!("its response is not valid ({other:?})"),
    };
    NoSample::Failed(words.to_string())
}

/// The wall clock at the anchor, continued by the monotonic clock.
#[derive(Clone, Copy, Debug)]
struct SteadyClock {
    wall: Duration,
    anchor: Instant,
    now: Duration,
}

impl SteadyClock {
    fn anchored() -> SteadyClock {
        // Treat a time before 1970 as 1970. The measured offset still shows that the clock is wrong.
        let wall = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        SteadyClock {
            wall,
            anchor: Instant::now(),
            now: wall,
        }
    }
}

impl NtpTimestampGenerator for SteadyClock {
    fn init(&mut self) {
        self.now = self.wall + self.anchor.elapsed();
    }
    fn timestamp_sec(&self) -> u64 {
        self.now.as_secs()
    }
    fn timestamp_subsec_micros(&self) -> u32 {
        self.now.subsec_micros()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Starts a server on loopback that responds to every request with `answer`.
    async fn server(answer: impl Fn([u8; 48]) -> Vec<u8> + Send + 'static) -> SocketAddr {
        let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let address = socket.local_addr().unwrap();
        tokio::spawn(async move {
            let mut question = [0; 48];
            while let Ok((48, from)) = socket.recv_from(&mut question).await {
                socket.send_to(&answer(question), from).await.unwrap();
            }
        });
        address
    }

    /// Returns a valid response of a server whose clock is `ahead` of ours.
    fn right(question: [u8; 48], ahead: Duration) -> Vec<u8> {
        let since_1900 = SystemTime::now().duration_since(UNIX_EPOCH).unwrap()
            + Duration::from_secs(2_208_988_800)
            + ahead;
        let fraction = (u64::from(since_1900.subsec_nanos()) << 32) / 1_000_000_000;
        let stamp = ((since_1900.as_secs() << 32) | fraction).to_be_bytes();
        let mut answer = vec![0; 48];
        answer[0] = 0x24; // No leap, version 4, server.
        answer[1] = 2;
        answer[4..8].copy_from_slice(&(1u32 << 16).to_be_bytes()); // Root delay: a second.
        answer[8..12].copy_from_slice(&(1u32 << 14).to_be_bytes()); // Root dispersion: a quarter.
        answer[24..32].copy_from_slice(&question[40..48]);
        answer[32..40].copy_from_slice(&stamp);
        answer[40..48].copy_from_slice(&stamp);
        answer
    }

    async fn ask(names: Vec<String>) -> Result<Sample, String> {
        NtpServers::new(names).ask().await
    }

    #[tokio::test]
    async fn a_right_answer_is_an_offset_and_an_uncertainty() {
        let address = server(|question| right(question, Duration::from_secs(5))).await;
        let estimate = ask(vec![address.to_string()]).await.unwrap();
        let sample = &estimate;
        assert!(sample.offset_us.abs_diff(5_000_000) < 100_000, "{sample:?}");
        assert!(sample.delay_us < 1_000_000, "{sample:?}");
        assert_eq!((sample.root_us, sample.stratum), (750_000, 2));
        assert_eq!(estimate.server, address.to_string());
    }

    #[tokio::test]
    async fn servers_that_are_not_synchronized_are_refused_with_the_reason() {
        let spoilt = |at: usize, value: u8| {
            move |question| {
                let mut answer = right(question, Duration::ZERO);
                answer[at] = value;
                answer
            }
        };
        let leap = server(spoilt(0, 0xe4)).await;
        let stratum = server(spoilt(1, 16)).await;
        let other_question = server(spoilt(24, 0x55)).await;
        let short = server(|question| right(question, Duration::ZERO)[..40].to_vec()).await;
        // Version 4, with an impossible precision, which sntpc must not use as a shift count.
        let hostile = server(spoilt(3, 0x7f)).await;
        for (address, why) in [
            (leap, "leap indicator 3"),
            (stratum, "stratum 16"),
            (other_question, "IncorrectOriginTimestamp"),
            (short, "IncorrectPayload"),
        ] {
            let reason = ask(vec![address.to_string()]).await.unwrap_err();
            assert!(reason.contains(why), "{reason}");
        }
        assert!(ask(vec![hostile.to_string()]).await.is_ok());
    }

    /// Runs `rounds` rounds against a server that denies service with `code`. Returns the rounds in which the
    /// server was queried, and the last error.
    async fn asked_in(code: &'static [u8; 4], rounds: u64) -> (Vec<u64>, String) {
        let (asked, mut questions) = tokio::sync::mpsc::unbounded_channel();
        let address = server(move |question| {
            asked.send(()).unwrap();
            let mut answer = right(question, Duration::ZERO);
            answer[1] = 0;
            answer[12..16].copy_from_slice(code);
            answer
        })
        .await;
        let mut servers = NtpServers::new(vec![address.to_string()]);
        let mut found = Vec::new();
        let mut reason = String::new();
        for round in 1..=rounds {
            if let Err(why) = servers.ask().await {
                reason = why;
            }
            // The response has arrived, so the server has recorded the request.
            found.extend(questions.try_recv().map(|()| round));
            assert!(questions.try_recv().is_err(), "one question in a round");
        }
        (found, reason)
    }

    #[tokio::test]
    async fn deny_and_rate_responses_are_obeyed() {
        for code in [b"DENY", b"RSTR"] {
            let (asked, reason) = asked_in(code, 50).await;
            assert_eq!(asked, [1]);
            assert!(reason.contains("denied service"), "{reason}");
        }
        assert_eq!(asked_in(b"RATE", 40).await.0, [1, 3, 7, 15, 31]);
    }

    #[tokio::test]
    async fn the_most_certain_of_the_last_samples_counts() {
        let ahead = Duration::from_secs(5);
        let asked = std::sync::atomic::AtomicU32::new(0);
        let address = server(move |question| {
            // All responses but the first come late.
            if asked.fetch_add(1, std::sync::atomic::Ordering::Relaxed) > 0 {
                std::thread::sleep(Duration::from_millis(100));
            }
            right(question, ahead)
        })
        .await;
        let mut servers = NtpServers::new(vec![address.to_string()]);
        let first = servers.ask().await.unwrap();
        assert_eq!(servers.ask().await.unwrap(), first);
    }

    #[tokio::test]
    async fn samples_from_before_the_clock_was_set_are_dropped() {
        let asked = std::sync::atomic::AtomicU64::new(0);
        let address = server(move |question| {
            let hours = asked.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
            right(question, Duration::from_secs(3600 * hours))
        })
        .await;
        let mut servers = NtpServers::new(vec![address.to_string()]);
        for hours in 0..3 {
            let offset_us = servers.ask().await.unwrap().offset_us;
            assert!(
                offset_us.abs_diff(3_600_000_000 * hours) < 1_000_000,
                "{offset_us}"
            );
        }
    }

    #[tokio::test]
    async fn unreachable_servers_have_readable_errors() {
        let closed = {
            let socket = UdpSocket::bind("127.0.0.1:0").await.unwrap();
            socket.local_addr().unwrap()
        };
        let begun = Instant::now();
        let reason = ask(vec![closed.to_string()]).await.unwrap_err();
        assert!(reason.contains("port is closed"), "{reason}");
        assert!(
            begun.elapsed() < Duration::from_millis(SAMPLE_TIMEOUT_MS),
            "told at once"
        );
        let reason = ask(vec!["no-such-host.invalid:123".to_string()])
            .await
            .unwrap_err();
        assert!(
            reason.contains("no-such-host.invalid:123: ") && reason.contains("resolve"),
            "{reason}"
        );
    }

    #[tokio::test]
    async fn one_server_that_answers_is_enough() {
        let address = server(|question| right(question, Duration::ZERO)).await;
        let names = vec!["no-such-host.invalid:123".to_string(), address.to_string()];
        assert_eq!(ask(names).await.unwrap().server, address.to_string());
    }
}
