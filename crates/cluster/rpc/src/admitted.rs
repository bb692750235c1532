//! Remembers which secrets were last presented on each incoming connection, and closes the connections that depend on a removed one.
//!
//! A call is authenticated only when it begins, and Raft's and the data path's streams last for days. A peer that has the new secret
//! presents it on each of its connections after a reload, so its streams are not interrupted.

use std::net::IpAddr;
use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::identity::Secrets;

/// An incoming connection. Every request on it carries this as an extension.
pub(super) struct Connection {
    close: CancellationToken,
    pub(super) remote: Option<IpAddr>,
    /// The secrets of its latest accepted call; empty before the first.
    presented: Mutex<Vec<Box<[u8]>>>,
}

/// The open connections on which a call was accepted.
#[derive(Default)]
pub(super) struct Admitted(Mutex<Vec<Weak<Connection>>>);

impl Connection {
    /// Cancelling `close` must close the socket.
    pub(super) fn new(close: CancellationToken, remote: Option<IpAddr>) -> Arc<Self> {
        Arc::new(Self {
            close,
            remote,
            presented: Mutex::default(),
        })
    }

    /// Reports a call with a wrong secret. If earlier calls were accepted, their caller has dropped the common secret, and its streams end.
    pub(super) fn refused(&self) {
        if !self.presented.lock().is_empty() {
            self.close.cancel();
        }
    }

    fn close_unless_accepted(&self, secrets: &Secrets) {
        if !secrets.accept(self.presented.lock().iter().map(|value| &**value)) {
            self.close.cancel();
        }
    }
}

impl Admitted {
    /// Records the secrets of an accepted call.
    pub(super) fn record<'a>(
        &self,
        connection: &Arc<Connection>,
        presented: impl Iterator<Item = &'a [u8]> + Clone,
        secrets: &ArcSwap<Secrets>,
    ) {
        let mut known = connection.presented.lock();
        if known.iter().map(|value| &**value).eq(presented.clone()) {
            return;
        }
        let is_new = known.is_empty();
        *known = presented.map(Box::from).collect();
        drop(known);
        if is_new {
            let mut all = self.0.lock();
            all.retain(|other| other.strong_count() > 0);
            all.push(Arc::downgrade(connection));
        }
        // The secrets may have changed since the call was checked, and `recheck` may have missed this connection.
        connection.close_unless_accepted(&secrets.load());
    }

    /// Closes the connections that have presented none of `secrets`.
    pub(super) fn recheck(&self, secrets: &Secrets) {
        for connection in self.0.lock().iter().filter_map(Weak::upgrade) {
            connection.close_unless_accepted(secrets);
        }
    }
}
