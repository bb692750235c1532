//! Socket options and addresses.

use std::io;
use std::net::{TcpListener, ToSocketAddrs};
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr;
use std::time::Duration;

use socket2::SockRef;

/// Whether a socket can be bound to any address of 127.0.0.0/8.
pub const HAS_LOOPBACK_NETWORK: bool = true;

/// The `tcpi_state` of a connection that neither end has closed.
const TCP_ESTABLISHED: u8 = 1;

/// Makes a listener's connections accept writes only while they have fewer unsent bytes than this.
pub fn limit_unsent_bytes(listener: &impl AsFd, bytes: u32) -> io::Result<()> {
    SockRef::from(listener).set_tcp_notsent_lowat(bytes)
}

/// Gives an accepted socket its listener's TCP keepalive. Linux has done that already.
pub const fn inherit_keepalive(_listener: &impl AsFd, _accepted: &impl AsFd) {}

/// If the peer has closed, half-closed or reset the connection: the time since its last data
/// arrived, read or not. This end must not have shut the socket down.
#[expect(unsafe_code, reason = "neither rustix nor socket2 wraps TCP_INFO")]
pub fn silence_if_closed(socket: &impl AsFd) -> Option<Duration> {
    // SAFETY: The struct has only integers.
    let mut info: libc::tcp_info = unsafe { std::mem::zeroed() };
    let mut bytes = size_of_val(&info) as libc::socklen_t;
    let fd = socket.as_fd().as_raw_fd();
    let to = (&raw mut info).cast();
    // SAFETY: The kernel writes at most `bytes` bytes to `info`.
    let status =
        unsafe { libc::getsockopt(fd, libc::IPPROTO_TCP, libc::TCP_INFO, to, &raw mut bytes) };
    let is_closed = status == 0 && info.tcpi_state != TCP_ESTABLISHED;
    is_closed.then(|| Duration::from_millis(info.tcpi_last_data_recv.into()))
}

/// Checks that this process may listen on the address, and that no other listener serves it.
pub fn check_free(address: impl ToSocketAddrs) -> io::Result<()> {
    TcpListener::bind(address).map(drop)
}

/// The shell command that shows which program listens on a port.
pub fn show_listener_command(port: &str) -> String {
    format!("ss -ltnp 'sport = :{port}'")
}

/// The address of a Unix socket in the abstract namespace.
pub fn abstract_address(name: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}
