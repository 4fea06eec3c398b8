//! Asks the kernel for the owner of one TCP socket, with `sock_diag(7)`.

use std::io::{self, Read};
use std::net::{IpAddr, SocketAddr};

use socket2::{Domain, Protocol, Socket, Type};

const AF_INET: u8 = 2;
const AF_INET6: u8 = 10;
const AF_NETLINK: i32 = 16;
const NETLINK_SOCK_DIAG: i32 = 4;
const SOCK_DIAG_BY_FAMILY: u16 = 20;
const NLM_F_REQUEST: u16 = 1;
const IPPROTO_TCP: u8 = 6;
const TCP_ESTABLISHED: u8 = 1;
/// Size of `nlmsghdr` and `inet_diag_req_v2`.
const REQUEST_BYTES: u32 = 72;
/// Offsets in a reply: `nlmsg_type`, the code of an error, `idiag_state` and `idiag_uid`.
const KIND: usize = 4;
const ERROR: usize = 16;
const STATE: usize = 17;
const USER: usize = 80;

/// Returns the user of the socket with these addresses; `None` unless it is established. Fails if the kernel finds no socket, which
/// it also answers when it lacks the module for TCP.
pub(super) fn owner(local: SocketAddr, remote: SocketAddr) -> io::Result<Option<u32>> {
    let mut socket =
        Socket::new(Domain::from(AF_NETLINK), Type::DGRAM, Some(Protocol::from(NETLINK_SOCK_DIAG)))?;

    // The kernel has replied when the call to send returns.
    socket.set_nonblocking(true)?;
    socket.send(&request(local, remote))?;

    let mut reply = [0; 512];
    let length = socket.read(&mut reply)?;
    let reply = &reply[..length];
    if u16::from_ne_bytes(field(reply, KIND)?) != SOCK_DIAG_BY_FAMILY {
        return Err(io::Error::from_raw_os_error(i32::from_ne_bytes(field(reply, ERROR)?).saturating_neg()));
    }

    // Without a connection, the kernel describes a listener on the local address.
    let is_established = field(reply, STATE)? == [TCP_ESTABLISHED];
    Ok(is_established.then_some(u32::from_ne_bytes(field(reply, USER)?)))
}

fn field<const N: usize>(reply: &[u8], offset: usize) -> io::Result<[u8; N]> {
    reply
        .get(offset..)
        .and_then(<[u8]>::first_chunk)
        .copied()
        .ok_or_else(|| io::ErrorKind::InvalidData.into())
}

fn request(local: SocketAddr, remote: SocketAddr) -> Vec<u8> {
    // An IPv6 socket with a mapped address is found by the IPv4 one.
    let family = if local.ip().to_canonical().is_ipv4() { AF_INET } else { AF_INET6 };
    let sequence_and_port = [0; 8];

    let all_states = [0xff; 4];
    let any_interface = [0; 4];
    let no_cookie = [0xff; 8];
    [
        &REQUEST_BYTES.to_ne_bytes()[..],
        &SOCK_DIAG_BY_FAMILY.to_ne_bytes(),
        &NLM_F_REQUEST.to_ne_bytes(),
        &sequence_and_port,
        &[family, IPPROTO_TCP, 0, 0],
        &all_states,
        &local.port().to_be_bytes(),
        &remote.port().to_be_bytes(),
        &address(local.ip()),
        &address(remote.ip()),
        &any_interface,
        &no_cookie,
    ]
    .concat()
}

fn address(ip: IpAddr) -> [u8; 16] {
    match ip.to_canonical() {
        IpAddr::V4(ip) => (u128::from(ip.to_bits()) << 96).to_be_bytes(),
        IpAddr::V6(ip) => ip.octets(),
    }
}
