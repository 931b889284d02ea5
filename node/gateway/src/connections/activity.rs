//! Tracks when a connection's client last sent or received data, and whether it has a request in progress.
//!
//! Successful writes do not show that the client is reading: the kernel accepts more only after a large part
//! of its buffer has drained. This module therefore queries the number of unacknowledged bytes (SIOCOUTQ,
//! tcp(7)). It is independent of HTTP.

use std::io;
use std::net::{IpAddr, Ipv6Addr};
use std::os::fd::{AsFd as _, AsRawFd as _, OwnedFd, RawFd};
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI32, AtomicU32, AtomicU64, Ordering};
use std::task::{Context, Poll};
use std::time::{Duration, SystemTime};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::socket_buffers::{ReceiveBuffer, SustainedWindow};

/// The client to which limits apply: an IPv4 address, or the /64 network of an IPv6 address, which usually
/// belongs to one machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ClientAddress(pub IpAddr);

impl From<IpAddr> for ClientAddress {
    fn from(address: IpAddr) -> ClientAddress {
        const NETWORK: u128 = !(u64::MAX as u128);
        ClientAddress(match address.to_canonical() {
            IpAddr::V6(address) => IpAddr::V6(Ipv6Addr::from_bits(address.to_bits() & NETWORK)),
            v4 => v4,
        })
    }
}

/// The value of [`Activity::descriptor`] after the connection was closed.
const CLOSED: RawFd = -1;

/// The kernel's times of arrival are too coarse to order requests that are closer together.
const TIME_ERROR_MAX: Duration = Duration::from_millis(50);

/// When a request has reached this machine, which is long before the node reads it if the node was paused.
#[derive(Clone, Copy, Debug)]
pub struct Arrival {
    /// The time on the clock.
    pub time: SystemTime,
    /// When its connection was accepted, or when it was read if it is not the first on that.
    seen: Instant,
}

impl Arrival {
    /// Whether this request was sent before `other`.
    pub fn is_before(&self, other: &Arrival) -> bool {
        match other.time.duration_since(self.time) {
            Ok(lead) if lead > TIME_ERROR_MAX => true,
            Err(lag) if lag.duration() > TIME_ERROR_MAX => false,
            _ => self.seen < other.seen,
        }
    }
}

/// The activity of one connection. Times are in milliseconds since it began.
#[derive(Debug)]
pub struct Activity {
    address: ClientAddress,
    began: Instant,
    requests: AtomicU32,
    has_had_request: AtomicBool,
    /// The time at which the last request ended or bytes of it were discarded, or 0 if there has been none.
    idle_since_ms: AtomicU64,
    /// Time at which the client last sent or acknowledged a byte.
    progress_at_ms: AtomicU64,
    written_bytes: AtomicU64,
    acknowledged_bytes: AtomicU64,
    has_unacknowledged: AtomicBool,
    descriptor: AtomicI32,
    /// Cancelled when the connection is evicted and must close.
    pub(super) evicted: CancellationToken,
}

impl Activity {
    /// Creates the activity of a connection that begins now.
    pub fn new(address: ClientAddress) -> Activity {
        Activity {
            address,
            began: Instant::now(),
            requests: AtomicU32::new(0),
            has_had_request: AtomicBool::new(false),
            idle_since_ms: AtomicU64::new(0),
            progress_at_ms: AtomicU64::new(0),
            written_bytes: AtomicU64::new(0),
            acknowledged_bytes: AtomicU64::new(0),
            has_unacknowledged: AtomicBool::new(false),
            descriptor: AtomicI32::new(CLOSED),
            evicted: CancellationToken::new(),
        }
    }

    /// Returns the address of the client.
    pub fn address(&self) -> ClientAddress {
        self.address
    }

    /// Returns the arrival of the request that the task of the connection has just read.
    pub(super) fn arrival(&self) -> Arrival {
        let is_first = !self.has_had_request.load(Ordering::Relaxed);
        Arrival {
            time: self.last_data_time(),
            seen: if is_first { self.began } else { Instant::now() },
        }
    }

    /// Returns when the kernel last received data.
    fn last_data_time(&self) -> SystemTime {
        // The kernel reports an age, which does not fit the clock if the thread was paused between the two.
        loop {
            let began = Instant::now();
            let info = quorumfs_flow::tcp_info(&self.descriptor.load(Ordering::Relaxed));
            let now = SystemTime::now();
            if began.elapsed() <= TIME_ERROR_MAX / 4 {
                return now - Duration::from_millis(info.map_or(0, |info| info.tcpi_last_data_recv.into()));
            }
        }
    }

    /// Whether the client has closed the connection, which its task may not have noticed yet.
    pub(super) fn is_closed(&self) -> bool {
        const TCP_ESTABLISHED: u8 = 1;
        let info = quorumfs_flow::tcp_info(&self.descriptor.load(Ordering::Relaxed));
        info.is_none_or(|info| info.tcpi_state != TCP_ESTABLISHED)
    }

    /// Notes the start of a request; it ends when the guard is dropped.
    pub fn request(self: &Arc<Activity>) -> RequestGuard {
        self.requests.fetch_add(1, Ordering::Relaxed);
        self.has_had_request.store(true, Ordering::Relaxed);
        RequestGuard(Arc::clone(self))
    }

    /// Notes bytes of a request that has ended. They keep the connection open, but not from being evicted.
    pub(super) fn note_discarded(&self) {
        self.note_progress();
        self.idle_since_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    /// Returns the time since the last request ended; `None` while a request is in progress or bytes are not
    /// acknowledged.
    pub fn idle(&self) -> Option<Duration> {
        self.idle_at(Instant::now())
    }

    /// Like [`Activity::idle`], but at a given instant, so that several connections can be compared.
    pub fn idle_at(&self, now: Instant) -> Option<Duration> {
        let busy =
            self.requests.load(Ordering::Relaxed) > 0 || self.has_unacknowledged.load(Ordering::Relaxed);
        let since = self.began + Duration::from_millis(self.idle_since_ms.load(Ordering::Relaxed));
        (!busy).then(|| now.saturating_duration_since(since))
    }

    /// Returns the time for which the client has acknowledged nothing; zero if nothing is outstanding.
    pub fn stalled(&self) -> Duration {
        if self.has_unacknowledged.load(Ordering::Relaxed) {
            self.since_progress()
        } else {
            Duration::ZERO
        }
    }

    /// Returns the time since the client last sent or acknowledged a byte.
    pub fn since_progress(&self) -> Duration {
        Duration::from_millis(
            self.now_ms()
                .saturating_sub(self.progress_at_ms.load(Ordering::Relaxed)),
        )
    }

    /// Queries the kernel for acknowledged bytes. Called periodically by the task of the connection.
    pub fn update(&self) {
        let queued = match self.descriptor.load(Ordering::Relaxed) {
            CLOSED => 0,
            descriptor => unacknowledged_bytes(descriptor),
        };
        let acknowledged = self.written_bytes.load(Ordering::Relaxed).saturating_sub(queued);
        if self.acknowledged_bytes.swap(acknowledged, Ordering::Relaxed) < acknowledged {
            self.note_progress();
        }
        self.has_unacknowledged.store(queued > 0, Ordering::Relaxed);
    }

    fn note_progress(&self) {
        self.progress_at_ms.store(self.now_ms(), Ordering::Relaxed);
    }

    fn now_ms(&self) -> u64 {
        u64::try_from(self.began.elapsed().as_millis()).unwrap_or(u64::MAX)
    }
}

/// A request in progress.
#[derive(Debug)]
pub struct RequestGuard(Arc<Activity>);

impl Drop for RequestGuard {
    fn drop(&mut self) {
        // Stored before the count is reduced, so that the connection never appears to have been idle for a
        // long time.
        self.0.idle_since_ms.store(self.0.now_ms(), Ordering::Relaxed);
        self.0.requests.fetch_sub(1, Ordering::Release);
    }
}

/// Returns the number of bytes that the kernel holds for the client and that are not acknowledged; 0 if the
/// query fails.
fn unacknowledged_bytes(descriptor: RawFd) -> u64 {
    let mut bytes: libc::c_int = 0;
    // SAFETY: TIOCOUTQ (SIOCOUTQ on a socket) writes one int, to `bytes`. The descriptor is open: `Metered`
    // unregisters it before closing it, and does so in the same task that calls this function.
    let result = unsafe { libc::ioctl(descriptor, libc::TIOCOUTQ, &raw mut bytes) };
    if result == 0 {
        u64::try_from(bytes).unwrap_or(0)
    } else {
        0
    }
}

/// A stream whose bytes are counted in an [`Activity`].
#[derive(Debug)]
pub struct Metered {
    stream: TcpStream,
    activity: Arc<Activity>,
    buffer: ReceiveBuffer,
    window: Option<SustainedWindow>,
    heir: Option<oneshot::Sender<OwnedFd>>,
}

impl Metered {
    /// Wraps `stream`; its bytes are counted in `activity`. The HTTP library does not return a stream, so the
    /// socket is sent to `heir` on drop.
    pub fn new(
        stream: TcpStream,
        activity: Arc<Activity>,
        buffer: ReceiveBuffer,
        heir: oneshot::Sender<OwnedFd>,
    ) -> Metered {
        activity.descriptor.store(stream.as_raw_fd(), Ordering::Relaxed);
        Metered {
            stream,
            activity,
            buffer,
            window: None,
            heir: Some(heir),
        }
    }

    /// Like [`TcpStream::peek`].
    pub async fn peek(&self, buffer: &mut [u8]) -> io::Result<usize> {
        self.stream.peek(buffer).await
    }
}

impl Drop for Metered {
    fn drop(&mut self) {
        self.activity.descriptor.store(CLOSED, Ordering::Relaxed);
        if let Some(heir) = self.heir.take()
            && let Ok(socket) = self.stream.as_fd().try_clone_to_owned()
        {
            let _ = heir.send(socket);
        }
    }
}

impl AsyncRead for Metered {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() > before {
            let this = &mut *self;
            this.activity.note_progress();
            // A larger window lets more data in, so a request that had waited would seem to arrive only now.
            if this.buffer == ReceiveBuffer::Sustained
                && this.activity.has_had_request.load(Ordering::Relaxed)
            {
                let window = this
                    .window
                    .get_or_insert_with(|| SustainedWindow::new(&this.stream));
                window.note_read(&this.stream, buffer.filled().len() - before);
            }
        }
        polled
    }
}

impl AsyncWrite for Metered {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[io::IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let polled = Pin::new(&mut self.stream).poll_write_vectored(context, slices);
        if let Poll::Ready(Ok(bytes)) = polled {
            self.activity
                .written_bytes
                .fetch_add(bytes as u64, Ordering::Relaxed);
            // Until the next query, all written bytes count as not acknowledged.
            if !self.activity.has_unacknowledged.swap(true, Ordering::Relaxed) {
                self.activity.note_progress();
            }
        }
        polled
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_addresses_of_one_ipv6_network_are_one_client() {
        let client = |text: &str| ClientAddress::from(text.parse::<IpAddr>().unwrap());
        assert_eq!(client("2001:db8:1:2::7"), client("2001:db8:1:2:ffff::9"));
        assert_ne!(client("2001:db8:1:2::7"), client("2001:db8:1:3::7"));
        assert_eq!(client("::ffff:10.0.0.1"), client("10.0.0.1"));
        assert_ne!(client("10.0.0.2"), client("10.0.0.1"));
    }

    #[test]
    fn a_connection_is_idle_between_requests() {
        const PAUSE: Duration = Duration::from_millis(20);
        let activity = Arc::new(Activity::new(IpAddr::from([10, 0, 0, 1]).into()));
        std::thread::sleep(PAUSE);
        assert!(activity.idle() >= Some(PAUSE));
        let request = activity.request();
        assert_eq!(activity.idle(), None);
        std::thread::sleep(PAUSE);
        let ended = Instant::now();
        drop(request);
        let idle = activity.idle().expect("no request is in progress");
        assert!(idle <= ended.elapsed() + Duration::from_millis(1), "{idle:?}");
    }
}
