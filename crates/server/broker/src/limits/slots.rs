//! Limits the number of open connections, and the number of those that have not sent CONNECT.

use std::collections::HashMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use magpie_transport::ListenerConfig;
use parking_lot::Mutex;

use crate::limits::connect_rate;

/// Counts the connections of all listeners.
#[derive(Default)]
pub(crate) struct Slots {
    connections: AtomicUsize,
    connections_max: usize,
    half_open: AtomicUsize,
    half_open_max: usize,
    half_open_by_address: Mutex<HashMap<IpAddr, usize>>,
    half_open_per_address_max: usize,
}

impl Slots {
    pub(crate) fn new(config: &ListenerConfig) -> Self {
        Self {
            connections_max: config.max_connections,
            half_open_max: config.max_half_open,
            half_open_per_address_max: config.max_half_open_per_address,
            ..Self::default()
        }
    }

    /// Takes a slot for a connection; `None` at `listener.max_connections`.
    pub(crate) fn take(self: &Arc<Self>) -> Option<ConnectionSlot> {
        let before = self.connections.fetch_add(1, Ordering::Relaxed);
        let slot = ConnectionSlot(Arc::clone(self));
        (before < self.connections_max).then_some(slot)
    }

    /// Takes a slot for a connection that has not sent CONNECT; `None` at `listener.max_half_open`.
    pub(crate) fn take_half_open(self: &Arc<Self>) -> Option<HalfOpen> {
        let before = self.half_open.fetch_add(1, Ordering::Relaxed);
        let half_open = HalfOpen {
            slots: Arc::clone(self),
            address_key: None,
        };
        (before < self.half_open_max).then_some(half_open)
    }

    pub(crate) fn connections(&self) -> usize {
        self.connections.load(Ordering::Relaxed)
    }

    /// The number of connections that have not sent CONNECT.
    pub(crate) fn half_open(&self) -> usize {
        self.half_open.load(Ordering::Relaxed)
    }
}

/// Counts a connection against `listener.max_connections` until dropped.
pub(crate) struct ConnectionSlot(Arc<Slots>);

impl Drop for ConnectionSlot {
    fn drop(&mut self) {
        self.0.connections.fetch_sub(1, Ordering::Relaxed);
    }
}

/// Counts a connection against the half-open limits until dropped.
pub(crate) struct HalfOpen {
    slots: Arc<Slots>,
    address_key: Option<IpAddr>,
}

impl HalfOpen {
    /// The number of connections that have not sent CONNECT, this one included.
    pub(crate) fn total(&self) -> usize {
        self.slots.half_open()
    }

    /// Counts the connection against its source address. Returns false at that address's limit, which keeps one host from taking all slots.
    pub(crate) fn is_admitted(&mut self, address: IpAddr) -> bool {
        debug_assert!(
            self.address_key.is_none(),
            "the drop releases only one address"
        );
        let address_key = connect_rate::address_key(address);
        let mut by_address = self.slots.half_open_by_address.lock();
        let count = by_address.entry(address_key).or_insert(0);
        if *count >= self.slots.half_open_per_address_max {
            return false;
        }
        *count += 1;
        self.address_key = Some(address_key);
        true
    }
}

impl Drop for HalfOpen {
    fn drop(&mut self) {
        self.slots.half_open.fetch_sub(1, Ordering::Relaxed);
        let Some(address_key) = self.address_key else {
            return;
        };
        let mut by_address = self.slots.half_open_by_address.lock();
        if let Some(count) = by_address.get_mut(&address_key) {
            *count -= 1;
            if *count == 0 {
                by_address.remove(&address_key);
            }
        }
    }
}
