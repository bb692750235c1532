//! Opens the connections of one channel, directly or through a tunnel, and backs off after each failure.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use magpie_dial::Names;
use magpie_task::Backoff;
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::Tunnel;
use crate::cancellable_socket::CancellableSocket;
use crate::socket::{Socket, Wire};
use crate::tls::NodeTls;

/// The timeout of a TCP connect, not counting the DNS lookup.
pub(super) const CONNECT_WITHIN: Duration = Duration::from_secs(2);
/// The backoff doubles with each failed dial, up to this. Calls fail immediately during it.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(1);

type Address = Box<dyn Fn() -> Option<String> + Send + Sync>;

pub(super) struct Dialler {
    address: Address,
    names: Names,
    tls: Option<Arc<NodeTls>>,
    tunnel: Mutex<Option<Tunnel>>,
    backoff: Mutex<DialPause>,
    /// Cancelling this token closes the current connection.
    cancel: Mutex<CancellationToken>,
}

#[derive(Default)]
struct DialPause {
    length: Duration,
    until: Option<Instant>,
    /// The address that failed. A different address is dialled without waiting.
    address: String,
    /// The error of the failed dial, which calls receive during the backoff.
    error: String,
}

impl DialPause {
    fn after(length: Duration, address: String) -> Self {
        Self {
            length,
            until: Some(Instant::now() + length),
            address,
            error: String::new(),
        }
    }
}

impl Dialler {
    pub(super) fn new(
        address: Address,
        names: Names,
        tls: Option<Arc<NodeTls>>,
        tunnel: Option<Tunnel>,
    ) -> Self {
        Self {
            address,
            names,
            tls,
            tunnel: Mutex::new(tunnel),
            backoff: Mutex::default(),
            cancel: Mutex::default(),
        }
    }

    /// Starts again if the address or the route changes meanwhile, because a dial on a broken route takes long to fail.
    pub(super) async fn dial(&self) -> io::Result<CancellableSocket> {
        loop {
            // Take the token first, so that a concurrent change also cancels this connection.
            let cancel = self.cancel.lock().clone();
            if let Some(outcome) = cancel.run_until_cancelled(self.attempt()).await {
                return outcome.map(|socket| CancellableSocket::new(socket, cancel));
            }
        }
    }

    async fn attempt(&self) -> io::Result<Socket> {
        let Some(address) = (self.address)() else {
            return Err(io::Error::other("the node's address is unknown"));
        };
        {
            let backoff = self.backoff.lock();
            if backoff.address == address
                && backoff.until.is_some_and(|until| Instant::now() < until)
            {
                return Err(io::Error::other(backoff.error.clone()));
            }
        }
        let outcome = self.open(&address).await;
        let mut backoff = self.backoff.lock();
        *backoff = match &outcome {
            Ok(_) => DialPause::default(),
            Err(error) => DialPause {
                error: error.to_string(),
                ..DialPause::after(
                    (backoff.length * 2).clamp(Backoff::Prompt.first(), BACKOFF_MAX),
                    address,
                )
            },
        };
        outcome
    }

    async fn open(&self, address: &str) -> io::Result<Socket> {
        let tunnel = self.tunnel.lock().clone();
        let connect = || self.connect(address, tunnel.as_ref());
        if let Some(tls) = &self.tls {
            match tls.connect(address, connect().await?).await {
                Ok(socket) => return Ok(socket),
                Err(error) if tls.falls_back_after(&error) => {}
                Err(error) => {
                    tls.warn_handshake_failed(&address, &error);
                    return Err(error);
                }
            }
        }
        connect().await.map(Socket::Plain)
    }

    async fn connect(&self, address: &str, tunnel: Option<&Tunnel>) -> io::Result<Wire> {
        Ok(match tunnel {
            None => Wire::Left(self.names.connect(address, CONNECT_WITHIN).await?),
            Some(tunnel) => Wire::Right(tokio::time::timeout(CONNECT_WITHIN, tunnel()).await??),
        })
    }

    /// Changes the route, and closes the current connection.
    pub(super) fn route(&self, tunnel: Option<Tunnel>) {
        *self.tunnel.lock() = tunnel;
        self.end_backoff();
        self.disconnect();
    }

    /// Makes dials to `address` fail for `length`.
    pub(super) fn back_off(&self, length: Duration, address: String) {
        *self.backoff.lock() = DialPause::after(length, address);
    }

    pub(super) fn disconnect(&self) {
        std::mem::take(&mut *self.cancel.lock()).cancel();
    }

    pub(super) fn end_backoff(&self) {
        self.backoff.lock().until = None;
    }
}
