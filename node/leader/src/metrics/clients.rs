//! The recent load of each client of HTTP and S3, which is an address with a token.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use quorumfs_api::load::MountRates;

/// The rates cover the present period and the one before it.
const PERIOD: Duration = Duration::from_secs(5);
/// Maximum number of clients of a period. Further ones count as one, without address and token.
const CLIENTS_MAX: usize = 1024;

/// The sender of a request.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Client {
    /// Its address, or that of its proxy.
    pub address: Option<std::net::IpAddr>,
    /// The ID of the token that has admitted it.
    pub token: Option<u64>,
}

/// What a client has done.
#[derive(Clone, Copy, Debug, Default)]
pub struct Work {
    /// The number of requests.
    pub requests: u64,
    /// The bytes of responses.
    pub read_bytes: u64,
    /// The bytes of requests.
    pub written_bytes: u64,
}

/// The work of the last two periods.
#[derive(Debug)]
pub struct Clients(Mutex<[(Instant, HashMap<Client, Work>); 2]>);

impl Default for Clients {
    fn default() -> Clients {
        Clients(Mutex::new(std::array::repeat((Instant::now(), HashMap::new()))))
    }
}

impl Clients {
    /// Adds `work` to the present period.
    pub fn add(&self, client: Client, work: Work) {
        let [_, (_, present)] = &mut *self.0.lock();
        let has_room = present.len() < CLIENTS_MAX || present.contains_key(&client);
        let sum = present
            .entry(if has_room { client } else { Client::default() })
            .or_default();
        sum.requests += work.requests;
        sum.read_bytes += work.read_bytes;
        sum.written_bytes += work.written_bytes;
    }

    /// Begins another period, if it is time.
    pub(super) fn sample(&self, now: Instant) {
        let [earlier, present] = &mut *self.0.lock();
        if now.duration_since(present.0) >= PERIOD {
            *earlier = std::mem::replace(present, (now, HashMap::new()));
        }
    }

    /// Returns the rates of each client, beginning with the busiest.
    pub fn ranked(&self) -> Vec<(Client, MountRates)> {
        let [(began, earlier), (_, present)] = self.0.lock().clone();
        let rate = |count: u64| count as f64 / began.elapsed().as_secs_f64().max(1.0);
        MountRates::ranked(earlier.into_iter().chain(present).map(|(client, work)| {
            let rates = MountRates {
                calls_per_s: rate(work.requests),
                requests_per_s: Some(rate(work.requests)),
                read_bytes_per_s: rate(work.read_bytes),
                written_bytes_per_s: rate(work.written_bytes),
            };
            (client, rates)
        }))
    }
}
