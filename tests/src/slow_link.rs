//! A TCP relay on loopback that limits the bandwidth from a mount to a node.

use std::io::{self, Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::Sandbox;

/// Bytes forwarded at once: 16 ms at 2 Mbit/s, so that connections share the link fairly.
const PACKET_BYTES: usize = 4096;

/// A relay whose connections share one uplink. It runs until the test's process ends.
#[derive(Debug)]
pub struct SlowLink {
    address: String,
    uplink: Arc<Uplink>,
}

#[derive(Debug)]
struct Uplink {
    bits_per_second: AtomicU64,
    /// When the packets accepted so far have been transmitted.
    idle_at: Mutex<Instant>,
    sent_bytes: AtomicU64,
}

impl SlowLink {
    /// Starts a relay to the node at `target`. Replies are not limited.
    pub fn start(sandbox: &Sandbox, target: &str, bits_per_second: u64) -> SlowLink {
        let address = sandbox.address();
        let target = target.to_string();
        let listener = TcpListener::bind(&address).expect("listen on a port of the sandbox");
        let uplink = Arc::new(Uplink {
            bits_per_second: AtomicU64::new(bits_per_second),
            idle_at: Mutex::new(Instant::now()),
            sent_bytes: AtomicU64::new(0),
        });
        let shared = Arc::clone(&uplink);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                // After an error the client sees a closed connection and connects again.
                let _ = relay(client, &target, Arc::clone(&shared));
            }
        });
        SlowLink { address, uplink }
    }

    /// The address that a mount connects to.
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Changes the bandwidth.
    pub fn set_bits_per_second(&self, bits_per_second: u64) {
        self.uplink
            .bits_per_second
            .store(bits_per_second, Ordering::Relaxed);
    }

    /// The number of bytes that have passed the uplink.
    pub fn sent_bytes(&self) -> u64 {
        self.uplink.sent_bytes.load(Ordering::Relaxed)
    }
}

impl Uplink {
    /// Waits until `bytes` more have been transmitted.
    fn transmit(&self, bytes: usize) {
        let time =
            Duration::from_secs_f64(8.0 * bytes as f64 / self.bits_per_second.load(Ordering::Relaxed) as f64);
        let done = {
            let mut idle_at = self.idle_at.lock().expect("no panic under the lock");
            *idle_at = Instant::now().max(*idle_at) + time;
            *idle_at
        };
        std::thread::sleep(done.saturating_duration_since(Instant::now()));
        self.sent_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }
}

fn relay(client: TcpStream, target: &str, uplink: Arc<Uplink>) -> io::Result<()> {
    let node = TcpStream::connect(target)?;
    client.set_nodelay(true)?;
    node.set_nodelay(true)?;
    let from_client = client.try_clone()?;
    let to_node = node.try_clone()?;
    std::thread::spawn(move || forward(from_client, to_node, |bytes| uplink.transmit(bytes)));
    std::thread::spawn(move || forward(node, client, |_| ()));
    Ok(())
}

fn forward(mut from: TcpStream, mut to: TcpStream, delay: impl Fn(usize)) {
    let mut packet = [0; PACKET_BYTES];
    let ended = loop {
        match from.read(&mut packet) {
            // The other direction may still be in use.
            Ok(0) => break Shutdown::Write,
            Ok(bytes) => {
                delay(bytes);
                if to.write_all(&packet[..bytes]).is_err() {
                    break Shutdown::Both;
                }
            }
            Err(_) => break Shutdown::Both,
        }
    };
    // The other side may have closed the connection already.
    let _ = to.shutdown(ended);
}
