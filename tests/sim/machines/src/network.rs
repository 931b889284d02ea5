//! TCP as applications see it: the bytes of one connection arrive in order or not at all, and connections
//! overtake each other.
//!
//! A lost packet is retransmitted with exponential backoff. Acknowledgements are not simulated, so over a
//! link that is cut in one direction requests arrive and their replies do not.
//!
//! A machine's uplink and downlink may have a limited bandwidth. The queue of each then holds one segment of
//! each connection, so connections share the bandwidth fairly, and a small message waits behind the earlier
//! bytes of its own connection. Small packets that wait together share a segment; otherwise a connection
//! would get one of them through for each full segment of the others. On such a link a socket honours
//! `TCP_NOTSENT_LOWAT`, by which a sender sees its progress.

use std::collections::VecDeque;
use std::ffi::c_int;
use std::io::Read as _;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use libc::{EPOLLERR, EPOLLHUP, EPOLLIN, EPOLLOUT, EPOLLRDHUP};
use rand::RngExt as _;

use crate::world::{Activity, Flight, Link, Object, Packet, Reply, Socket, Wire, World};

/// The initial retransmission timeout, as in Linux. It doubles a limited number of times.
const RESEND_PAUSE: Duration = Duration::from_millis(200);
const RESEND_DOUBLINGS_MAX: u32 = 4;
/// Maximum number of bytes that are sent but not yet read.
const WINDOW_BYTES: usize = 2 << 20;
/// The maximum size of a packet on an uplink with limited bandwidth.
const SEGMENT_BYTES: usize = 8 << 10;
/// The Ethernet, IP and TCP headers of a packet.
const HEADER_BYTES: usize = 66;
const PORT_FIRST: u16 = 32_768;

/// Returns the address of a machine, in a range that is reserved for documentation.
pub fn address_of(host: usize) -> Ipv4Addr {
    Ipv4Addr::new(192, 0, 2, host as u8)
}

impl Socket {
    fn at(local: SocketAddrV4) -> Socket {
        Socket {
            local,
            remote: None,
            peer: None,
            backlog: None,
            received: VecDeque::new(),
            unread_bytes: 0,
            window_bytes: WINDOW_BYTES,
            unsent_bytes_max: None,
            is_at_end: false,
            error: None,
            blocks: false,
        }
    }

    /// Returns the socket's epoll(7) events.
    pub fn events(&self) -> c_int {
        let is_called = self.backlog.as_ref().is_some_and(|backlog| !backlog.is_empty());
        let cases = [
            (is_called || !self.received.is_empty(), EPOLLIN),
            (
                self.peer.is_some() && self.unread_bytes < self.window_bytes,
                EPOLLOUT,
            ),
            (self.is_at_end, EPOLLIN | EPOLLRDHUP),
            (self.error.is_some(), EPOLLIN | EPOLLOUT | EPOLLERR | EPOLLHUP),
        ];
        cases
            .iter()
            .filter(|(holds, _)| *holds)
            .fold(0, |all, (_, events)| all | events)
    }
}

impl Wire {
    /// Queues a packet at `now`, and returns when it has been carried.
    fn carry(&mut self, bytes: u64, now: Duration) -> Duration {
        self.carried_bytes += bytes;
        let nanoseconds = self
            .bits_per_s
            .map_or(0, |bits_per_s| 8 * bytes * 1_000_000_000 / bits_per_s);
        self.free_at = self.free_at.max(now) + Duration::from_nanos(nanoseconds);
        self.free_at
    }
}

impl Flight {
    /// Merges into the first packet the following data that fits into its segment and can arrive by `time`.
    /// Returns the number of packets merged.
    fn join_waiting(&mut self, time: Duration) -> usize {
        let mut joined = 0;
        while let Some((arrival, _, Packet::Data(next))) = self.packets.get(1)
            && matches!(&self.packets[0].2, Packet::Data(first) if first.len() + next.len() <= SEGMENT_BYTES)
            && *arrival <= time
        {
            if let (Some((.., Packet::Data(next))), (.., Packet::Data(first))) =
                (self.packets.remove(1), &mut self.packets[0])
            {
                first.extend(next);
            }
            joined += 1;
        }
        joined
    }
}

impl World {
    pub fn new_socket(&mut self, host: usize) -> c_int {
        let port = &mut self.hosts[host].port_last;
        *port = port.wrapping_add(1).max(PORT_FIRST);
        let local = SocketAddrV4::new(address_of(host), *port);
        self.open(host, Object::Socket(Socket::at(local)))
    }

    pub fn socket(&mut self, descriptor: c_int) -> Reply<&mut Socket> {
        match self.object(descriptor)? {
            Object::Socket(socket) => Ok(socket),
            _ => Err(libc::ENOTSOCK),
        }
    }

    pub fn connect(&mut self, descriptor: c_int, to: SocketAddrV4) -> Reply {
        if !to.ip().is_loopback() && !(0..self.hosts.len()).any(|host| address_of(host) == *to.ip()) {
            return Err(libc::EHOSTUNREACH);
        }
        self.socket(descriptor)?.remote = Some(to);
        self.send_packet(descriptor, Packet::Connect(to))?;
        Err(libc::EINPROGRESS)
    }

    pub fn send(&mut self, descriptor: c_int, mut bytes: Vec<u8>) -> Reply {
        let socket = self.socket(descriptor)?;
        if socket.error.is_some() {
            return Err(libc::EPIPE);
        }
        let peer = socket.peer;
        let in_transit_bytes = peer.and_then(|peer| self.bytes_in_transit_max(descriptor, peer));
        let socket = self.socket(descriptor)?;
        let limits = socket.unsent_bytes_max.zip(in_transit_bytes);
        socket.window_bytes = limits.map_or(WINDOW_BYTES, |(unsent, in_transit)| {
            WINDOW_BYTES.min(unsent + in_transit)
        });
        if socket.events() & EPOLLOUT == 0 {
            return Err(libc::EAGAIN);
        }
        bytes.truncate(socket.window_bytes - socket.unread_bytes);
        let length = bytes.len();
        socket.unread_bytes += length;
        if in_transit_bytes.is_some() {
            for segment in bytes.chunks(SEGMENT_BYTES) {
                self.send_packet(descriptor, Packet::Data(segment.to_vec()))?;
            }
        } else {
            self.send_packet(descriptor, Packet::Data(bytes))?;
        }
        Ok(length)
    }

    /// Returns the bandwidth-delay product between two sockets in bytes, or `None` if the bandwidth is
    /// unlimited.
    fn bytes_in_transit_max(&self, from: c_int, to: c_int) -> Option<usize> {
        let sender = self.descriptors[&from].host;
        let receiver = self.descriptors.get(&to).map(|peer| peer.host);
        let downlink = receiver.and_then(|receiver| self.hosts[receiver].downlink.bits_per_s);
        let bits_per_s = self.hosts[sender]
            .uplink
            .bits_per_s
            .into_iter()
            .chain(downlink)
            .min()?;
        let link = receiver.and_then(|receiver| self.links.get(&(sender, receiver)));
        let round_trip = 2 * link.copied().unwrap_or_default().delay;
        Some((bits_per_s as f64 / 8.0 * round_trip.as_secs_f64()) as usize)
    }

    pub fn receive(&mut self, descriptor: c_int, buffer: &mut [u8]) -> Reply {
        let socket = self.socket(descriptor)?;
        if socket.received.is_empty() && !socket.is_at_end {
            return Err(socket.error.unwrap_or(libc::EAGAIN));
        }
        let length = buffer.len().min(socket.received.len());
        socket
            .received
            .read_exact(&mut buffer[..length])
            .expect("so many are there");
        if let Some(peer) = socket.peer
            && let Ok(sender) = self.socket(peer)
        {
            let was_full = sender.unread_bytes >= sender.window_bytes;
            sender.unread_bytes -= length;
            if was_full && sender.unread_bytes < sender.window_bytes {
                self.notify(peer, EPOLLOUT);
            }
        }
        Ok(length)
    }

    /// Closes a descriptor of any kind; the other end of a connection is told.
    pub fn close(&mut self, descriptor: c_int) -> Reply {
        if let Ok(socket) = self.socket(descriptor) {
            let last = if socket.received.is_empty() {
                Packet::End
            } else {
                Packet::Reset
            };
            let waiting = socket.backlog.take().unwrap_or_default();
            if socket.peer.is_some() {
                self.send_packet(descriptor, last)?;
            }
            for connection in waiting {
                self.close(connection)?;
            }
        }
        self.unwatch(descriptor);
        let closed = self.descriptors.remove(&descriptor).ok_or(libc::EBADF)?;
        if let Object::File(file) = closed.object {
            self.disks[file.disk].close(file.inode);
        }
        Ok(0)
    }

    pub fn send_packet(&mut self, from: c_int, packet: Packet) -> Reply {
        let socket = self.socket(from)?;
        let remote = *socket.remote.ok_or(libc::ENOTCONN)?.ip();
        let to = socket.peer;
        let host = self.descriptors[&from].host;
        let hosts = (
            host,
            if remote.is_loopback() {
                host
            } else {
                remote.octets()[3].into()
            },
        );
        self.launch(hosts, from, to, packet);
        Ok(0)
    }

    fn launch(&mut self, hosts: (usize, usize), from: c_int, to: Option<c_int>, packet: Packet) {
        let link = self.links.get(&hosts).copied().unwrap_or_default();
        let arrival = self.now + self.about(link.delay);
        let flight = self.flights.entry(from).or_insert(Flight {
            hosts,
            packets: VecDeque::new(),
            losses: 0,
        });
        flight.packets.push_back((arrival, to, packet));
        if flight.packets.len() == 1 {
            self.transmit(from, self.now);
        }
    }

    /// Queues the first packet of a socket on the links of both machines, and schedules its arrival for
    /// `earliest` or later.
    fn transmit(&mut self, from: c_int, earliest: Duration) {
        let flight = self.flights.get_mut(&from).expect("a packet waits");
        let ((sender, receiver), mut time) = (flight.hosts, earliest.max(flight.packets[0].0));
        if sender != receiver {
            let wires = [self.hosts[sender].uplink, self.hosts[receiver].downlink];
            let limited = wires.iter().filter(|wire| wire.bits_per_s.is_some());
            let turn = limited.map(|wire| wire.free_at.max(time)).max();
            // Each packet keeps its headers, so that merging saves no bytes.
            let joined = turn.map_or(0, |turn| flight.join_waiting(turn));
            let bytes = (1 + joined) * HEADER_BYTES
                + match &flight.packets[0].2 {
                    Packet::Data(bytes) => bytes.len(),
                    _ => 0,
                };
            time = time.max(self.hosts[sender].uplink.carry(bytes as u64, self.now));
            time = time.max(self.hosts[receiver].downlink.carry(bytes as u64, self.now));
        }
        self.at(time, move |world| world.land(from));
    }

    /// Delivers the first packet that is on its way from a socket, or loses it.
    fn land(&mut self, from: c_int) {
        let Some(mut flight) = self.flights.remove(&from) else {
            return;
        };
        let hosts = flight.hosts;
        let Link {
            loss,
            refuses,
            packet_bytes_max,
            ..
        } = self.links.get(&hosts).copied().unwrap_or_default();
        let mut earliest = self.now;
        let is_too_long = matches!(flight.packets.front(), Some((.., Packet::Data(bytes))) if bytes.len() > packet_bytes_max);
        if self.hosts[hosts.1].activity == Activity::WithoutPower
            || is_too_long
            || self.random.random_bool(loss)
        {
            earliest += RESEND_PAUSE * (1 << flight.losses.min(RESEND_DOUBLINGS_MAX));
            flight.losses += 1;
        } else if let Some((_, to, packet)) = flight.packets.pop_front() {
            flight.losses = 0;
            let is_reset = matches!(packet, Packet::Reset);
            let is_refused = refuses
                && self
                    .socket(from)
                    .is_ok_and(|socket| socket.local.port() >= PORT_FIRST);
            if (is_refused || self.deliver(hosts.1, from, to, packet).is_none()) && !is_reset {
                let nobody = self.new_descriptor();
                self.launch((hosts.1, hosts.0), nobody, Some(from), Packet::Reset);
            }
        }
        if !flight.packets.is_empty() {
            self.flights.insert(from, flight);
            self.transmit(from, earliest);
        }
    }

    /// Returns `None` if no socket accepts the packet.
    fn deliver(&mut self, host: usize, from: c_int, to: Option<c_int>, packet: Packet) -> Option<()> {
        let to = match packet {
            Packet::Connect(address) => self.listener_at(host, address.port())?,
            _ => to?,
        };
        let socket = self.socket(to).ok()?;
        match packet {
            Packet::Connect(address) => {
                let remote = Some(self.socket(from).ok()?.local);
                let accepted = self.open(
                    host,
                    Object::Socket(Socket {
                        remote,
                        peer: Some(from),
                        ..Socket::at(address)
                    }),
                );
                self.socket(to).ok()?.backlog.as_mut()?.push_back(accepted);
                self.send_packet(accepted, Packet::Accepted).ok()?;
            }
            Packet::Accepted => socket.peer = Some(from),
            Packet::Data(bytes) => socket.received.extend(bytes),
            Packet::End => socket.is_at_end = true,
            Packet::Reset if socket.peer.is_none() => socket.error = Some(libc::ECONNREFUSED),
            Packet::Reset => socket.error = Some(libc::ECONNRESET),
        }
        let events = self.socket(to).ok()?.events();
        self.notify(to, events);
        Some(())
    }

    fn listener_at(&self, host: usize, port: u16) -> Option<c_int> {
        self.descriptors
            .iter()
            .find_map(|(number, descriptor)| match &descriptor.object {
                Object::Socket(socket)
                    if socket.backlog.is_some() && (descriptor.host, socket.local.port()) == (host, port) =>
                {
                    Some(*number)
                }
                _ => None,
            })
    }
}
