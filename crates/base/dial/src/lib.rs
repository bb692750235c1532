//! The TCP sockets of a node, and how its connections to other machines begin.
//!
//! A dead DNS server delays each lookup by seconds, until the system asks the next one. The connect timeout therefore starts when the addresses are known,
//! and the last known addresses are used until the system answers. Up to four addresses of a name are tried.

mod connector;
mod names;
#[cfg(debug_assertions)]
pub mod simulated;
mod socket;

use std::io;
use std::time::Duration;

use tower::Service as _;

pub use connector::Connector;
pub use names::Names;
pub use socket::{TcpListener, TcpStream};

impl Names {
    /// A connection to `HOST:PORT`.
    ///
    /// # Errors
    /// The system's error for the first address, with its kind.
    pub async fn connect(&self, address: &str, within: Duration) -> io::Result<TcpStream> {
        let (host, port) = address.rsplit_once(':').unwrap_or((address, ""));
        // An address of IPv6 may stand without brackets.
        let is_bare = host.contains(':') && !host.starts_with('[');
        let url = match is_bare {
            true => format!("http://[{host}]:{port}/"),
            false => format!("http://{address}/"),
        };
        let url = url
            .parse()
            .map_err(|error| io::Error::new(io::ErrorKind::InvalidInput, error))?;
        let connecting = self.connector(within).call(url).await;
        connecting.map(|io| io.into_inner()).map_err(|error| {
            let cause = error.source().unwrap_or(&*error);
            match cause.downcast_ref::<io::Error>() {
                Some(cause) => io::Error::new(cause.kind(), cause.to_string()),
                None => io::Error::other(error.to_string()),
            }
        })
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use tokio::net::TcpListener;

    use super::*;

    const WITHIN: Duration = Duration::from_secs(60);

    #[tokio::test]
    async fn names_and_addresses_are_dialled() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        let names = Names::default();
        for host in ["localhost", "127.0.0.1"] {
            let address = format!("{host}:{port}");
            names.connect(&address, WITHIN).await.unwrap();
        }
        drop(listener);
        let refused = names.connect(&format!("127.0.0.1:{port}"), WITHIN).await;
        assert_eq!(
            refused.unwrap_err().kind(),
            io::ErrorKind::ConnectionRefused
        );
    }

    #[tokio::test]
    async fn an_ipv4_client_of_a_dual_stack_listener_has_an_ipv4_address() {
        let Ok(listener) = crate::TcpListener::bind("[::ffff:127.0.0.1]:0").await else {
            // This machine has no IPv6.
            return;
        };
        let address = format!("127.0.0.1:{}", listener.local_addr().unwrap().port());
        let _client = Names::default().connect(&address, WITHIN).await.unwrap();
        assert!(listener.accept().await.unwrap().1.is_ipv4());
    }

    #[tokio::test]
    async fn an_address_of_ipv6_needs_no_brackets() {
        let Ok(listener) = TcpListener::bind("[::1]:0").await else {
            // This machine has none.
            return;
        };
        let port = listener.local_addr().unwrap().port();
        for host in ["::1", "[::1]"] {
            let address = format!("{host}:{port}");
            Names::default().connect(&address, WITHIN).await.unwrap();
        }
    }
}
