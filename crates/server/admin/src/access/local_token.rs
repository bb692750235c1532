//! The credential of a node's own user and of root, while the node has no API token.
//!
//! A request from loopback may come through a proxy, so it proves nothing. A Unix socket does. It is
//! in Linux's abstract namespace, because `magpie ctl` knows the node's HTTP address, and not its
//! data directory. A connection is the request, and the response is a token for this run.

use std::io::{self, Read as _};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::net;
use std::time::Duration;

use magpie_task::Backoff;
use tokio::io::AsyncWriteExt as _;
use tokio::net::UnixListener;

use crate::config::Tokens;

const READ_WITHIN: Duration = Duration::from_secs(5);
const TOKEN_CHARS: usize = 32;

/// The token of the node that listens at a loopback `HOST:PORT`, if it gives this user one.
pub fn local_token(address: &str) -> Option<String> {
    let fetch = |address| {
        let stream = net::UnixStream::connect_addr(&socket_of(address).ok()?).ok()?;
        stream.set_read_timeout(Some(READ_WITHIN)).ok()?;
        let token = io::read_to_string(stream.take(TOKEN_CHARS as u64)).ok()?;
        (token.len() == TOKEN_CHARS).then_some(token)
    };
    let Some(port) = address.strip_prefix("localhost:") else {
        return fetch(address.parse().ok()?);
    };
    let port = port.parse().ok()?;
    fetch((Ipv4Addr::LOCALHOST, port).into()).or_else(|| fetch((Ipv6Addr::LOCALHOST, port).into()))
}

/// Creates the token of the listener at `address`, and the task that hands it out.
pub(crate) fn offer(address: SocketAddr) -> io::Result<(Tokens, impl Future<Output = ()>)> {
    let listener = net::UnixListener::bind_addr(&socket_of(address)?)?;
    listener.set_nonblocking(true)?;
    let listener = UnixListener::from_std(listener)?;
    let mut random = [0; 16];
    getrandom::fill(&mut random)?;
    let token = format!("{:0TOKEN_CHARS$x}", u128::from_le_bytes(random));
    let users = [0, rustix::process::geteuid().as_raw()];
    Ok((Tokens::new([token.as_str()]), async move {
        loop {
            let Ok((mut stream, _)) = listener.accept().await else {
                Backoff::Background.pause().await;
                continue;
            };
            if stream.peer_cred().is_ok_and(|it| users.contains(&it.uid())) {
                // The token fits into the socket's buffer. The caller may have left.
                let _ = stream.write_all(token.as_bytes()).await;
            }
        }
    }))
}

fn socket_of(address: SocketAddr) -> io::Result<net::SocketAddr> {
    magpie_platform::net::abstract_address(&format!("magpie/token/{address}"))
}
