//! Socket options and addresses.

use std::io;
use std::net::{TcpListener, ToSocketAddrs};
use std::os::fd::AsFd;
use std::os::linux::net::SocketAddrExt as _;
use std::os::unix::net::SocketAddr;

use socket2::SockRef;

/// Whether a socket can be bound to any address of 127.0.0.0/8.
pub const HAS_LOOPBACK_NETWORK: bool = true;

/// Makes a listener's connections accept writes only while they have fewer unsent bytes than this.
pub fn limit_unsent_bytes(listener: &impl AsFd, bytes: u32) -> io::Result<()> {
    SockRef::from(listener).set_tcp_notsent_lowat(bytes)
}

/// Gives an accepted socket its listener's TCP keepalive. Linux has done that already.
pub const fn inherit_keepalive(_listener: &impl AsFd, _accepted: &impl AsFd) {}

/// Checks that this process may listen on the address, and that no other listener serves it.
pub fn check_free(address: impl ToSocketAddrs) -> io::Result<()> {
    TcpListener::bind(address).map(drop)
}

/// The shell command that shows which program listens on a port.
#[must_use]
pub fn show_listener_command(port: &str) -> String {
    format!("ss -ltnp 'sport = :{port}'")
}

/// The address of a Unix socket in the abstract namespace.
pub fn abstract_address(name: &str) -> io::Result<SocketAddr> {
    SocketAddr::from_abstract_name(name)
}
