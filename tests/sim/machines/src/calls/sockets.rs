//! Socket calls for TCP over IPv4. Only client sockets may be blocking. Other socket types and host name
//! lookups fail, so no traffic reaches a real network.

use std::ffi::{c_char, c_int, c_void};
use std::net::SocketAddrV4;
use std::slice::{from_raw_parts, from_raw_parts_mut};
use std::time::Duration;

use libc::{sockaddr_in, socklen_t};

use super::is_simulated;
use crate::scheduler::Call;
use crate::world::{Packet, Reply};

replace! {
    fn getaddrinfo(host: *const c_char, service: *const c_char, hints: *const c_void, found: *mut c_void) -> c_int =>
        |_| Ok(libc::EAI_NONAME as usize);
    fn socket(family: c_int, kind: c_int, protocol: c_int) -> c_int => |call| {
        let host = call.caller.host;
        match (family, kind & !(libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK)) {
            (libc::AF_INET, libc::SOCK_STREAM) => {
                let new = call.new_socket(host);
                call.socket(new)?.blocks = kind & libc::SOCK_NONBLOCK == 0;
                Ok(new as usize)
            }
            _ => Err(libc::EAFNOSUPPORT),
        }
    };
    fn bind(socket: c_int, address: *const sockaddr_in, length: socklen_t) -> c_int where is_simulated(socket) => |call| {
        let local = &mut call.socket(socket)?.local;
        let wanted = address_in(&*address);
        *local = SocketAddrV4::new(*wanted.ip(), if wanted.port() == 0 { local.port() } else { wanted.port() });
        Ok(0)
    };
    fn listen(socket: c_int, backlog: c_int) -> c_int where is_simulated(socket) => |call| {
        call.socket(socket)?.backlog = Some([].into());
        Ok(0)
    };
    fn accept4(socket: c_int, from: *mut sockaddr_in, length: *mut socklen_t, flags: c_int) -> c_int where is_simulated(socket) => |call| {
        let accepted = call.socket(socket)?.backlog.as_mut().ok_or(libc::EINVAL)?.pop_front().ok_or(libc::EAGAIN)?;
        tell(call.socket(accepted)?.remote, from, length)?;
        Ok(accepted as usize)
    };
    fn connect(socket: c_int, to: *const sockaddr_in, length: socklen_t) -> c_int where is_simulated(socket) => |call| {
        match call.connect(socket, address_in(&*to)) {
            Err(libc::EINPROGRESS) if call.socket(socket)?.blocks => patiently(call, socket, |call| {
                let socket = call.socket(socket)?;
                socket.peer.map(|_| 0).ok_or(socket.error.unwrap_or(libc::EAGAIN))
            }),
            begun => begun,
        }
    };
    fn getsockname(socket: c_int, address: *mut sockaddr_in, length: *mut socklen_t) -> c_int where is_simulated(socket) =>
        |call| tell(Some(call.socket(socket)?.local), address, length);
    fn getpeername(socket: c_int, address: *mut sockaddr_in, length: *mut socklen_t) -> c_int where is_simulated(socket) =>
        |call| tell(call.socket(socket)?.remote, address, length);
    fn setsockopt(socket: c_int, level: c_int, name: c_int, value: *const c_void, length: socklen_t) -> c_int where is_simulated(socket) => |call| {
        if (level, name) == (libc::IPPROTO_TCP, libc::TCP_NOTSENT_LOWAT) {
            call.socket(socket)?.unsent_bytes_max = Some(*value.cast::<u32>() as usize);
        }
        Ok(0)
    };
    fn ioctl(socket: c_int, request: u64, argument: usize) -> c_int where is_simulated(socket) && request == libc::FIONBIO => |call| {
        call.socket(socket)?.blocks = *(argument as *const c_int) == 0;
        Ok(0)
    };
    fn getsockopt(socket: c_int, level: c_int, name: c_int, value: *mut c_int, length: *mut socklen_t) -> c_int where is_simulated(socket) => |call| {
        match (level, name) {
            (libc::SOL_SOCKET, libc::SO_ERROR) => *value = call.socket(socket)?.error.unwrap_or(0),
            // Only the retransmissions are reported. The other fields stay as the caller has set them.
            (libc::IPPROTO_TCP, libc::TCP_INFO) => {
                let losses = call.flights.get(&socket).map_or(0, |flight| flight.losses);
                (*value.cast::<libc::tcp_info>()).tcpi_retransmits = losses.try_into().unwrap_or(u8::MAX);
            }
            _ => return Err(libc::ENOPROTOOPT),
        }
        Ok(0)
    };
    fn send(socket: c_int, bytes: *const u8, length: usize, flags: c_int) -> isize where is_simulated(socket) =>
        |call| patiently(call, socket, |call| call.send(socket, from_raw_parts(bytes, length).to_vec()));
    fn recv(socket: c_int, buffer: *mut u8, length: usize, flags: c_int) -> isize where is_simulated(socket) && flags == 0 =>
        |call| patiently(call, socket, |call| call.receive(socket, from_raw_parts_mut(buffer, length)));
    fn shutdown(socket: c_int, how: c_int) -> c_int where is_simulated(socket) => |call| call.send_packet(socket, Packet::End);
}

/// Makes a call. On a blocking socket, retries every millisecond until the call completes.
fn patiently(call: &mut Call, socket: c_int, attempt: impl Fn(&mut Call) -> Reply) -> Reply {
    loop {
        match attempt(call) {
            Err(libc::EAGAIN) if call.socket(socket)?.blocks => call.wait(Some(Duration::from_millis(1))),
            answer => return answer,
        }
    }
}

fn address_in(address: &sockaddr_in) -> SocketAddrV4 {
    SocketAddrV4::new(
        u32::from_be(address.sin_addr.s_addr).into(),
        u16::from_be(address.sin_port),
    )
}

unsafe fn tell(address: Option<SocketAddrV4>, to: *mut sockaddr_in, length: *mut socklen_t) -> Reply {
    let address = address.ok_or(libc::ENOTCONN)?;
    let told = sockaddr_in {
        sin_family: libc::AF_INET as u16,
        sin_port: address.port().to_be(),
        sin_addr: libc::in_addr {
            s_addr: address.ip().to_bits().to_be(),
        },
        sin_zero: [0; 8],
    };
    // SAFETY: as for getsockname(2).
    unsafe {
        to.write(told);
        length.write(size_of::<sockaddr_in>() as socklen_t);
    }
    Ok(0)
}
