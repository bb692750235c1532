//! Remembers when offline clients with a persistent session were last seen, before data format 4. From that format on, the session
//! stores it.
//!
//! The record is bounded, and exists only in the memory of the node that had the connection. It is shown to operators; no decision depends on it.

use std::collections::{HashMap, VecDeque};

use magpie_state::ClientId;
use parking_lot::Mutex;

use crate::handle::Handle;

/// The number of most recent disconnects that are remembered.
const CLIENTS_MAX: usize = 100_000;
/// Clients with longer ids are not remembered, which bounds the table at about 20 MiB.
const ID_BYTES_MAX: usize = 64;

/// The last-seen times of clients with a persistent session.
#[derive(Debug, Default)]
pub(crate) struct LastSeen {
    departures: Mutex<Departures>,
}

#[derive(Debug, Default)]
struct Departures {
    /// The time of each client's last packet, in Unix milliseconds.
    seen_ms: HashMap<ClientId, u64>,
    /// Disconnects, oldest first. A client that disconnected twice appears twice.
    order: VecDeque<(ClientId, u64)>,
}

impl LastSeen {
    /// Records a closed connection.
    pub(crate) fn note(&self, handle: &Handle) {
        let client = handle.client().filter(|_| handle.is_persistent());
        if let Some(client) = client.filter(|client| client.0.len() <= ID_BYTES_MAX) {
            self.departures
                .lock()
                .note(client, handle.heard_ms(), CLIENTS_MAX);
        }
    }

    /// When each of these clients was last seen, in Unix milliseconds.
    pub(crate) fn seen_ms<'a>(
        &self,
        clients: impl Iterator<Item = &'a ClientId>,
    ) -> Vec<Option<u64>> {
        let departures = self.departures.lock();
        clients
            .map(|client| departures.seen_ms.get(client).copied())
            .collect()
    }
}

impl Departures {
    fn note(&mut self, client: &ClientId, seen_ms: u64, clients_max: usize) {
        self.seen_ms.insert(client.clone(), seen_ms);
        self.order.push_back((client.clone(), seen_ms));
        while self.order.len() > clients_max {
            let oldest = self.order.pop_front();
            if let Some((client, seen_ms)) = oldest
                && self.seen_ms.get(&client) == Some(&seen_ms)
            {
                self.seen_ms.remove(&client);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use magpie_codec::Text;

    use super::*;

    #[test]
    fn the_newest_are_remembered() {
        let client = |id| ClientId(Text::from_static(id));
        let mut departures = Departures::default();
        for (id, seen_ms) in [("a", 1), ("b", 2), ("a", 3), ("c", 4)] {
            departures.note(&client(id), seen_ms, 3);
        }
        let seen = ["a", "b", "c"].map(|id| departures.seen_ms.get(&client(id)).copied());
        assert_eq!(seen, [Some(3), Some(2), Some(4)]);
        departures.note(&client("d"), 5, 3);
        let seen = ["a", "b", "c"].map(|id| departures.seen_ms.get(&client(id)).copied());
        assert_eq!(seen, [Some(3), None, Some(4)]);
        assert_eq!(departures.order.len(), 3);
    }
}
