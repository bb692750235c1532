//! Socket options and addresses.

use std::io;
use std::net::{TcpListener, TcpStream, ToSocketAddrs};
use std::os::fd::{AsFd, AsRawFd as _};
use std::os::unix::net::SocketAddr;
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};

/// The loopback interface has only 127.0.0.1.
pub const HAS_LOOPBACK_NETWORK: bool = false;

/// A connection to this machine is accepted or refused at once, unless a firewall drops it.
const PROBE_TIMEOUT: Duration = Duration::from_millis(200);

/// Does nothing: only the size of the send buffer limits writes.
pub const fn limit_unsent_bytes(_listener: &impl AsFd, _bytes: u32) -> io::Result<()> {
    Ok(())
}

/// Copies the idle time, the only part of the keepalive that an accepted socket does not inherit.
pub fn inherit_keepalive(listener: &impl AsFd, accepted: &impl AsFd) {
    let listener = SockRef::from(listener);
    if listener.keepalive().unwrap_or(false)
        && let Ok(idle) = listener.tcp_keepalive_time()
    {
        // If this fails, the connection is already broken.
        let _ = SockRef::from(accepted).set_tcp_keepalive(&TcpKeepalive::new().with_time(idle));
    }
}

/// The time is always zero, because the kernel does not report when data arrived. After a stall, a
/// node therefore accepts the CONNECTs that clients have abandoned meanwhile.
pub fn silence_if_closed(socket: &impl AsFd) -> Option<Duration> {
    let mut entry = libc::pollfd {
        fd: socket.as_fd().as_raw_fd(),
        events: libc::POLLIN,
        revents: 0,
    };
    // SAFETY: The address is that of one entry.
    let ready = unsafe { libc::poll(&raw mut entry, 1, 0) };
    (ready == 1 && entry.revents & libc::POLLHUP != 0).then_some(Duration::ZERO)
}

/// Also tries to connect. With `SO_REUSEADDR`, a bind to 127.0.0.1 succeeds although another
/// program listens on all addresses, and the two would then each get some of the clients.
pub fn check_free(address: impl ToSocketAddrs) -> io::Result<()> {
    let address = TcpListener::bind(address)?.local_addr()?;
    match TcpStream::connect_timeout(&address, PROBE_TIMEOUT) {
        Ok(_) => Err(io::ErrorKind::AddrInUse.into()),
        Err(_) => Ok(()),
    }
}

/// The shell command that shows which program listens on a port.
pub fn show_listener_command(port: &str) -> String {
    format!("lsof -nP -iTCP:{port} -sTCP:LISTEN")
}

/// Always fails with [`io::ErrorKind::Unsupported`].
pub fn abstract_address(_name: &str) -> io::Result<SocketAddr> {
    Err(io::Error::new(
        io::ErrorKind::Unsupported,
        "abstract sockets need Linux",
    ))
}
