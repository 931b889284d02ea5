//! The one resolver of a process. It caches what the system's resolver returns, and can keep that in a file
//! for the next start.
//!
//! Invariants:
//! - A lookup runs on a thread of its own, so no timeout cancels it. Only a name without any known address is
//!   waited for.
//! - A failed lookup keeps the last good addresses.
//! - A name is looked up only while it is in use, one lookup at a time, and less often while the result stays
//!   the same.

use std::collections::BTreeMap;
use std::io;
use std::net::{IpAddr, ToSocketAddrs as _};
use std::path::Path;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::watch;

use crate::address_file::AddressFile;

/// The shortest and the longest pause between two lookups of one name.
const PAUSE_MIN: Duration = Duration::from_secs(1);
const PAUSE_MAX: Duration = Duration::from_secs(12);

/// The resolver of this process.
pub static RESOLVER: Resolver = Resolver::new(ask_system);

/// Translates host names into IP addresses.
#[derive(Debug)]
pub struct Resolver {
    ask: fn(&str) -> io::Result<Vec<IpAddr>>,
    names: Mutex<BTreeMap<String, watch::Sender<Name>>>,
    file: AddressFile,
}

#[derive(Debug, Default)]
struct Name {
    addresses: Vec<IpAddr>,
    /// Whether the addresses belong in the file. Those of a pool of time servers would rewrite it at every
    /// lookup.
    is_stored: bool,
    error: String,
    is_looking: bool,
    due: Option<Instant>,
    pause: Duration,
}

impl Name {
    fn result(&self, host: &str) -> io::Result<Vec<IpAddr>> {
        if self.addresses.is_empty() {
            return Err(io::Error::other(format!(
                "cannot resolve the name {host}: {}",
                self.error
            )));
        }
        Ok(self.addresses.clone())
    }
}

impl Resolver {
    const fn new(ask: fn(&str) -> io::Result<Vec<IpAddr>>) -> Resolver {
        Resolver {
            ask,
            names: Mutex::new(BTreeMap::new()),
            file: AddressFile::new(),
        }
    }

    /// Adopts the addresses that an earlier process has stored at `path`, until lookups replace them.
    pub fn load(&self, path: &Path) {
        self.file.load(path);
    }

    /// Stores the addresses of the prefetched names at `path`, now and whenever they change.
    pub fn store_at(&'static self, path: &Path) {
        self.file.store_at(path);
    }

    /// Returns the file, in which a client also keeps the members of its cluster.
    pub fn file(&self) -> &AddressFile {
        &self.file
    }

    /// Returns the last known addresses of `host`, which is a name or an address as it is written in a URI.
    ///
    /// # Errors
    /// The error of the latest lookup, if none has ever succeeded.
    #[quorumfs_macros::compiled_once]
    pub async fn resolve(&'static self, host: &str) -> io::Result<Vec<IpAddr>> {
        self.wait(host, |name| !name.is_looking || !name.addresses.is_empty())
            .await
    }

    /// Like [`Resolver::resolve`], but prefetches the name and waits for that lookup.
    #[quorumfs_macros::compiled_once]
    pub async fn resolve_fresh(&'static self, host: &str) -> io::Result<Vec<IpAddr>> {
        self.prefetch(host);
        self.wait(host, |name| !name.is_looking).await
    }

    /// Starts to look up `host` if that is due, so that its address is known and stored before the name
    /// server fails.
    pub fn prefetch(&'static self, host: &str) {
        if literal(host).is_none() {
            self.entry(host).send_modify(|name| name.is_stored = true);
            self.refresh(host);
        }
    }

    /// Whether another address has replaced `address` as that of `host`. A lookup may succeed for only one of
    /// IPv4 and IPv6, which says nothing about the other.
    pub(crate) fn has_moved(&'static self, host: &str, address: IpAddr) -> bool {
        if literal(host).is_some() {
            return false;
        }
        let known = self.refresh(host).borrow().addresses.clone();
        !known.contains(&address) && known.iter().any(|other| other.is_ipv4() == address.is_ipv4())
    }

    async fn wait(&'static self, host: &str, is_ready: fn(&Name) -> bool) -> io::Result<Vec<IpAddr>> {
        if let Some(address) = literal(host) {
            return Ok(vec![address]);
        }
        let mut name = self.refresh(host).subscribe();
        let name = name.wait_for(is_ready).await.map_err(io::Error::other)?;
        name.result(host)
    }

    fn entry(&self, host: &str) -> watch::Sender<Name> {
        let stored = || {
            let addresses = self
                .file
                .get(host)
                .iter()
                .filter_map(|text| text.parse().ok())
                .collect();
            watch::Sender::new(Name {
                addresses,
                ..Name::default()
            })
        };
        self.names
            .lock()
            .entry(host.to_owned())
            .or_insert_with(stored)
            .clone()
    }

    /// Returns the entry of `host`, and starts a lookup if one is due.
    fn refresh(&'static self, host: &str) -> watch::Sender<Name> {
        let name = self.entry(host);
        let now = Instant::now();
        if name
            .send_if_modified(|name| name.due <= Some(now) && !std::mem::replace(&mut name.is_looking, true))
        {
            let entry = name.clone();
            let wanted = host.to_owned();
            let look = move || self.record(&wanted, &entry, (self.ask)(&wanted));
            if let Err(error) = std::thread::Builder::new().name("resolver".into()).spawn(look) {
                self.record(host, &name, Err(error));
            }
        }
        name
    }

    fn record(&'static self, host: &str, name: &watch::Sender<Name>, found: io::Result<Vec<IpAddr>>) {
        let is_stored = name.borrow().is_stored;
        if is_stored && let Ok(addresses) = &found {
            self.file
                .set(host, addresses.iter().map(IpAddr::to_string).collect());
        }
        name.send_modify(|name| {
            name.pause = (name.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
            match found {
                Ok(addresses) => name.addresses = addresses,
                Err(error) => name.error = error.to_string(),
            }
            name.is_looking = false;
            name.due = Some(Instant::now() + name.pause);
        });
    }
}

fn literal(host: &str) -> Option<IpAddr> {
    host.trim_matches(['[', ']']).parse().ok()
}

fn ask_system(host: &str) -> io::Result<Vec<IpAddr>> {
    let found = (host, 0).to_socket_addrs()?.map(|address| address.ip());
    // A name server that blocks a name returns 0.0.0.0, for which "0" is short.
    let addresses = Vec::from_iter(found.filter(|address| !address.is_unspecified() || host == "0"));
    if addresses.is_empty() {
        return Err(io::Error::other("it has no address"));
    }
    Ok(addresses)
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU8, Ordering::Relaxed};

    use tokio::time::{sleep, timeout};

    use super::*;

    fn address(last: u8) -> Vec<IpAddr> {
        vec![[192, 0, 2, last].into()]
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn lookup_outlives_its_caller() {
        static SLOW: Resolver = Resolver::new(|_| {
            std::thread::sleep(Duration::from_secs(5));
            Ok(address(1))
        });
        let mut timeouts = 0;
        while timeout(Duration::from_secs(1), SLOW.resolve("a")).await.is_err() {
            timeouts += 1;
            assert!(timeouts <= 5);
        }
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn outage_keeps_address_and_backs_off() {
        static LOOKUPS: AtomicU8 = AtomicU8::new(0);
        static FAILING: Resolver = Resolver::new(|_| match LOOKUPS.fetch_add(1, Relaxed) {
            0 => Ok(address(1)),
            _ => Err(io::Error::other("refused")),
        });
        for _ in 0..600 {
            assert_eq!(FAILING.resolve("a").await.unwrap(), address(1));
            sleep(Duration::from_millis(100)).await;
        }
        assert!((5..10).contains(&LOOKUPS.load(Relaxed)));
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn stored_address_serves_until_it_is_contradicted() {
        static FIRST: Resolver = Resolver::new(|_| Ok(address(1)));
        static SECOND: Resolver = Resolver::new(|_| {
            std::thread::sleep(Duration::from_secs(5));
            Ok(address(2))
        });
        let path = std::env::temp_dir().join("addresses");
        FIRST.store_at(&path);
        FIRST.resolve_fresh("a").await.unwrap();
        FIRST.resolve("pool").await.unwrap();
        sleep(Duration::from_secs(1)).await;
        SECOND.load(&path);
        assert!(SECOND.file().get("pool").is_empty());
        assert_eq!(SECOND.resolve("a").await.unwrap(), address(1));
        assert!(!SECOND.has_moved("a", address(1)[0]));
        assert_eq!(SECOND.resolve_fresh("a").await.unwrap(), address(2));
        assert!(SECOND.has_moved("a", address(1)[0]));
    }
}
