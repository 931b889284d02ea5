//! A TCP connection that fails when its peer is silent, and not when the link is merely slow.
//!
//! The keep-alive of HTTP/2 waits for the response to a ping, which queues behind bulk data. So pings only
//! serve to generate traffic on an idle connection, and this module decides when a connection is dead. A sign
//! of life is any byte that arrives, and any write that succeeds after the socket was full, because the peer
//! must have acknowledged earlier bytes.
//!
//! Mounts and nodes reconnect after that, so this module also limits how often a silent peer gets a new
//! connection.

use std::io;
use std::net::IpAddr;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::{Instant, Sleep};

use crate::Activity;
use crate::listening::Listening;
use crate::pacing::Pacing;
use crate::receive_window::ReceiveWindow;
use crate::resolver::RESOLVER;
use crate::socket::RemoteSocket;

/// The silence is counted in this many periods. A check that is late by a period or more counts as one
/// period, because this process was paused. A shorter pause goes unnoticed, but the peer still has two
/// periods after the first check.
const PERIODS: u32 = 4;
/// The periods that pass before the first check. A connection with more frequent traffic needs no check.
const UNCHECKED_PERIODS: u32 = PERIODS - 2;
/// The silence that is allowed to a peer that may be short of CPU time or memory, because another handshake
/// would only add to its work. A peer counts as such for this long after its machine has accepted the
/// connection, and after each long silence that it has ended. It does not while packets go unacknowledged:
/// over a link that was cut, a new connection works sooner than TCP's next retransmission.
const PATIENCE: Duration = Duration::from_secs(12);
/// The maximum number of unsent bytes in the kernel. Without a limit it queues megabytes, which take seconds
/// on a slow link and hide the progress from this module.
const UNSENT_BYTES_MAX: u32 = 256 << 10;

/// A connection whose operations fail with [`io::ErrorKind::TimedOut`] after a time without a sign of life.
#[derive(Debug)]
pub struct Watched<S = TcpStream> {
    stream: Listening<S>,
    arrivals: Activity,
    window: Option<ReceiveWindow>,
    socket: Option<RemoteSocket>,
    /// A silence that begins before this time gets [`PATIENCE`].
    patient_until: Instant,
    period: Duration,
    timer: Pin<Box<Sleep>>,
    silent_periods: u32,
    hides_shutdown: bool,
    /// The arguments of [`Watched::for_host`], and when they were last checked.
    host: Option<(String, IpAddr, Instant)>,
}

impl Watched {
    /// The timeout to give the keep-alive of HTTP/2, so that it never ends a connection.
    pub const PING_TIMEOUT: Duration = Duration::from_secs(24 * 3600);

    /// Sets the options of a new connection and watches it; the bytes that it receives are recorded in
    /// `arrivals`.
    pub fn new(stream: TcpStream, silence_max: Duration, arrivals: Activity) -> Watched {
        Watched::wrapping(stream, |stream| stream, silence_max, arrivals)
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> Watched<S> {
    /// Hides a shutdown from the peer, which could not tell it from a close.
    pub fn without_shutdown(mut self) -> Watched<S> {
        self.hides_shutdown = true;
        self
    }

    /// Ends the connection once `host` has another address than `address`. Machines may have exchanged their
    /// addresses before the name server knew it, and a connection to the wrong one would otherwise last.
    pub fn for_host(mut self, host: &str, address: IpAddr) -> Watched<S> {
        self.host = Some((host.to_owned(), address, Instant::now()));
        self
    }

    /// Like [`Watched::new`], for a connection that is used through the result of `wrap`, which keeps it
    /// open.
    pub fn wrapping(
        stream: TcpStream,
        wrap: impl FnOnce(TcpStream) -> S,
        silence_max: Duration,
        arrivals: Activity,
    ) -> Watched<S> {
        // Errors are ignored: both options only improve latency, and setting them fails if the peer has
        // already reset the connection.
        let _ = stream.set_nodelay(true);
        let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_BYTES_MAX);
        let socket = RemoteSocket::of(&stream);
        Watched::any(wrap(stream), socket, silence_max, arrivals)
    }

    pub(crate) fn any(
        stream: S,
        socket: Option<RemoteSocket>,
        silence_max: Duration,
        arrivals: Activity,
    ) -> Watched<S> {
        let period = silence_max / PERIODS;
        Watched {
            stream: Listening::new(stream, socket.clone().and_then(Pacing::new)),
            arrivals,
            window: socket.clone().map(ReceiveWindow::new),
            socket,
            patient_until: Instant::now() + PATIENCE,
            period,
            timer: Box::pin(first_check(period)),
            silent_periods: 0,
            hides_shutdown: false,
            host: None,
        }
    }

    fn note_life(&mut self, context: &mut Context<'_>) {
        let now = Instant::now();
        if std::mem::take(&mut self.silent_periods) >= PERIODS {
            self.patient_until = now + PATIENCE;
        }
        if self.timer.deadline() < now + self.period * UNCHECKED_PERIODS {
            // After `Sleep::reset`, the runtime would still wake at the old deadline.
            self.timer.set(first_check(self.period));
            // An operation that is already waiting relies on the timer to wake this task.
            let _ = self.timer.as_mut().poll(context);
        }
    }

    fn poll_silence(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        if let Some((host, address, checked_at)) = &mut self.host
            && checked_at.elapsed() >= self.period
        {
            *checked_at = Instant::now();
            if RESOLVER.has_moved(host, *address) {
                return Poll::Ready(io::Error::other(format!("{host} has a new address")));
            }
        }
        while self.timer.as_mut().poll(context).is_ready() {
            let is_punctual = self.timer.deadline().elapsed() < self.period;
            self.timer.as_mut().reset(Instant::now() + self.period);
            self.silent_periods = match self.silent_periods {
                0 if is_punctual => UNCHECKED_PERIODS,
                earlier => earlier + 1,
            };
            let silence = self.period * self.silent_periods;
            if self.silent_periods >= PERIODS && !self.is_patient(silence) {
                let reason = format!("the peer was silent for {silence:?}");
                return Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, reason));
            }
        }
        Poll::Pending
    }

    fn is_patient(&self, silence: Duration) -> bool {
        silence < PATIENCE
            && Instant::now() < self.patient_until + silence
            && !self.socket.as_ref().is_some_and(RemoteSocket::is_retransmitting)
    }

    /// Turns a pending operation into a timeout error once the peer has been silent for too long.
    fn or_silence<T>(
        &mut self,
        polled: Poll<io::Result<T>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        if self.stream.take_has_drained() {
            self.note_life(context);
        }
        match polled {
            Poll::Pending => self.poll_silence(context).map(Err),
            ready => ready,
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for Watched<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let read = self.stream.poll_read(context, buffer);
        if read.is_pending() {
            return self.or_silence(read, context);
        }
        self.note_life(context);
        let bytes = buffer.filled().len() - before;
        self.arrivals.add_bytes(bytes);
        if let Some(window) = &mut self.window {
            window.received(bytes);
        }
        read
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = self.stream.poll_write(context, slices);
        self.or_silence(polled, context)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = self.stream.poll_flush(context);
        self.or_silence(polled, context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let polled = if self.hides_shutdown {
            self.stream.poll_send_kept(context)
        } else {
            self.stream.poll_shutdown(context)
        };
        self.or_silence(polled, context)
    }
}

/// Returns the timer that follows a sign of life. It has half a period to spare, so that a busy connection
/// rarely replaces it.
fn first_check(period: Duration) -> Sleep {
    tokio::time::sleep(period * UNCHECKED_PERIODS + period / 2)
}

#[cfg(test)]
mod tests {
    use quorumfs_machines::{Hardware, Machine};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

    use super::*;

    const SILENCE: Duration = Duration::from_secs(4);

    #[tokio::test(crate = "quorumfs_machines")]
    async fn a_connection_that_only_writes_ends_in_silence_too() {
        let (near, _far) = tokio::io::duplex(1);
        let mut near = Watched::any(near, None, SILENCE, Activity::default());
        let error = loop {
            if let Err(error) = near.write_all(&vec![0; 1 << 20]).await {
                break error;
            }
        };
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn active_connection_wakes_only_for_bytes() {
        let (near, mut far) = tokio::io::duplex(1);
        let mut near = Watched::any(near, None, SILENCE, Activity::default());
        tokio::spawn(async move {
            for _ in 0..10 {
                tokio::time::sleep(SILENCE / 3).await;
                far.write_u8(7).await.unwrap();
            }
        });
        let mut received = [0; 10];
        let mut polls = 0;
        let mut reading = std::pin::pin!(near.read_exact(&mut received));
        let counting = std::future::poll_fn(|context| {
            polls += 1;
            reading.as_mut().poll(context)
        });
        counting.await.unwrap();
        assert!(polls <= 12, "{polls}");
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn slow_peer_keeps_its_connection() {
        let (near, mut far) = tokio::io::duplex(1);
        let mut near = Watched::any(near, None, SILENCE, Activity::default());
        let peer = async {
            for _ in 0..5 {
                tokio::time::sleep(2 * SILENCE).await;
                far.write_u8(7).await.unwrap();
            }
        };
        let mut received = [0; 5];
        tokio::join!(near.read_exact(&mut received), peer).0.unwrap();
        let began = Instant::now();
        assert_eq!(near.read_u8().await.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert!(began.elapsed() < PATIENCE + SILENCE);
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn cut_link_gets_no_patience() {
        let far = Machine::new("far", Hardware::default());
        far.start(|| {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
            runtime.unwrap().block_on(async {
                let _listener = tokio::net::TcpListener::bind("0.0.0.0:1").await.unwrap();
                std::future::pending().await
            })
        });
        tokio::time::sleep(SILENCE).await;
        let mut waits = Vec::new();
        for is_cut in [false, true] {
            let stream = TcpStream::connect((far.address(), 1)).await.unwrap();
            let mut near = Watched::new(stream, SILENCE, Activity::default());
            let began = Instant::now();
            if is_cut {
                far.cut_power();
            }
            near.write_u8(0).await.unwrap();
            near.read_u8().await.unwrap_err();
            waits.push(began.elapsed().as_secs());
        }
        assert_eq!(waits, [PATIENCE.as_secs(), SILENCE.as_secs()]);
    }

    #[tokio::test(crate = "quorumfs_machines")]
    async fn connection_ends_only_in_silence() {
        let (near, mut far) = tokio::io::duplex(1);
        let (mut reader, mut writer) =
            tokio::io::split(Watched::any(near, None, SILENCE, Activity::default()));
        let began = Instant::now();
        let peer = async {
            for step in 0..20 {
                tokio::time::sleep(SILENCE / 2).await;
                if step < 10 {
                    far.write_u8(0).await.unwrap();
                } else {
                    far.read_u8().await.unwrap();
                }
            }
        };
        let mut received = Vec::new();
        let (read, written, ()) = tokio::join!(
            reader.read_to_end(&mut received),
            writer.write_all(&[0; 11]),
            peer
        );
        written.unwrap();
        assert_eq!(read.unwrap_err().kind(), io::ErrorKind::TimedOut);
        assert_eq!(received.len(), 10);
        let silence = began.elapsed() - 10 * SILENCE;
        assert!(silence >= SILENCE && silence < 2 * SILENCE, "{silence:?}");
    }
}
