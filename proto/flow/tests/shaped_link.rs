//! Connections over a slow link of the real kernel, which the simulation cannot show: it has no congestion
//! control and no buffers.

use std::process::Command;
use std::time::Duration;

use quorumfs_flow::{Activity, Watched};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};

/// Longer than any test, so that no connection times out.
const SILENCE_MAX: Duration = Duration::from_secs(600);
const LINK_BYTES_PER_S: usize = 250_000;

fn shell(script: &str) -> String {
    let output = Command::new("sh").args(["-ec", script]).output().expect("run sh");
    assert!(output.status.success(), "{script}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

/// Moves this thread into its own network namespace, whose link carries 2 Mbit/s and buffers four seconds.
fn enter_slow_network() {
    // SAFETY: the call has no pointers, and affects only this thread and what it starts.
    let result = unsafe { libc::unshare(libc::CLONE_NEWNET) };
    assert_eq!(result, 0, "a network namespace needs root");
    shell(
        "ip link set lo mtu 1500 up
        ip address add 198.51.100.1/32 dev lo
        ip address add 198.51.100.2/32 dev lo
        tc qdisc add dev lo root tbf rate 2mbit burst 128kb latency 4s",
    );
}

/// Returns the time needed to drain the link's queue.
fn queueing_delay() -> Duration {
    let bytes = shell(r#"tc -s -j qdisc show dev lo | grep -o '"backlog":[0-9]*' | cut -d: -f2"#);
    Duration::from_secs_f64(bytes.trim().parse::<f64>().expect("a number") / LINK_BYTES_PER_S as f64)
}

async fn connection() -> (Watched, TcpStream) {
    let listener = TcpListener::bind("198.51.100.2:0").await.expect("listen");
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(([198, 51, 100, 1], 0).into()).expect("bind");
    let near = socket.connect(listener.local_addr().expect("an address"));
    let near = Watched::new(near.await.expect("connect"), SILENCE_MAX, Activity::default());
    (near, listener.accept().await.expect("accept").0)
}

#[tokio::test]
async fn bulk_transfers_keep_queue_short() {
    enter_slow_network();
    let content = Vec::from_iter((0..3 * LINK_BYTES_PER_S).map(|at| (at % 251) as u8));
    let transfer = async |(mut near, mut far): (Watched, TcpStream)| {
        let mut received = Vec::new();
        let send = async {
            near.write_all(&content).await.expect("write");
            near.shutdown().await.expect("shut down");
        };
        tokio::join!(send, far.read_to_end(&mut received))
            .1
            .expect("read");
        assert!(received == content);
    };
    let connections = [connection().await, connection().await, connection().await];
    let mut transfers = futures::future::join_all(connections.map(transfer));
    let mut delays = Vec::new();
    while tokio::time::timeout(Duration::from_millis(250), &mut transfers)
        .await
        .is_err()
    {
        delays.push(queueing_delay());
    }
    delays.sort();
    let median = delays[delays.len() / 2];
    eprintln!("measured: the median queueing delay is {median:?}");
    assert!(median < Duration::from_millis(300), "{delays:?}");
}

#[tokio::test]
async fn a_write_that_waits_for_its_window_learns_of_a_reset() {
    enter_slow_network();
    let (mut near, mut far) = connection().await;
    let reset = async move {
        far.read_exact(&mut vec![0; LINK_BYTES_PER_S])
            .await
            .expect("read");
        drop(far);
    };
    let send = async {
        near.write_all(&vec![0; 4 << 20]).await?;
        // Sends the bytes that the write has only buffered.
        near.shutdown().await
    };
    let error = tokio::join!(send, reset).0.expect_err("the peer is gone");
    assert_ne!(error.kind(), std::io::ErrorKind::TimedOut);
}
