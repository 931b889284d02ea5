//! Opens TCP connections over links that lose packets.
//!
//! The kernel retransmits a lost SYN after a second, which is too late for a failover, and a busy slow link
//! loses many SYNs. So further attempts run concurrently with the first. Each begins with a different address
//! of the host, in case one address drops all packets.

use std::io;
use std::net::SocketAddr;
use std::time::Duration;

use futures::future::select_all;
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use crate::resolver::RESOLVER;

/// Time to establish a connection; far below the 3 s that a failover may take.
const TIMEOUT: Duration = Duration::from_secs(1);
/// The number of attempts that start within [`TIMEOUT`].
const ATTEMPTS: u32 = 4;

/// Connects to `host`, which is a name or an address as it is written in a URI.
///
/// # Errors
/// The error of the name lookup or of the first attempt that fails, or [`io::ErrorKind::TimedOut`].
#[quorumfs_macros::compiled_once]
pub async fn connect(host: &str, port: u16) -> io::Result<TcpStream> {
    connect_within(host, port, TIMEOUT).await
}

/// Like [`connect()`], for a link whose round trip may take up to `time_max`.
#[quorumfs_macros::compiled_once]
pub async fn connect_within(host: &str, port: u16, time_max: Duration) -> io::Result<TcpStream> {
    // An address with a zone, such as [fe80::1%2], is more than an IP address.
    let addresses = match format!("{host}:{port}").parse() {
        Ok(address) => vec![address],
        Err(_) => {
            RESOLVER.prefetch(host);
            let found = RESOLVER.resolve(host).await?;
            Vec::from_iter(found.into_iter().map(|ip| SocketAddr::new(ip, port)))
        }
    };
    let attempts = (0..ATTEMPTS).map(|number| Box::pin(attempt(addresses.clone(), number)));
    timeout(time_max, select_all(attempts)).await?.0
}

async fn attempt(mut addresses: Vec<SocketAddr>, number: u32) -> io::Result<TcpStream> {
    if number > 0 {
        sleep(TIMEOUT * number / ATTEMPTS).await;
        let first = number as usize % addresses.len().max(1);
        addresses.rotate_left(first);
    }
    TcpStream::connect(&addresses[..]).await
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn a_lost_syn_does_not_fail_the_connection() {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        // While one connection waits to be accepted, the kernel drops every SYN.
        let listener = socket.listen(0).unwrap();
        let port = listener.local_addr().unwrap().port();
        let _waiting = connect("127.0.0.1", port).await.unwrap();
        let make_space = async {
            sleep(TIMEOUT / 10).await;
            listener.accept().await.unwrap()
        };
        tokio::join!(connect("127.0.0.1", port), make_space).0.unwrap();
    }
}
