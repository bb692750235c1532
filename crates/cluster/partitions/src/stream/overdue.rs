//! Tracks the clients whose submissions have timed out but may still commit.
//!
//! A submission that passes its deadline is reported as unknown, but its batch is still sent, because sequence numbers must have no gaps.
//! Until that batch completes, a closed connection can still append, so a takeover has to fence it (see `sessions/takeover.rs`).

use std::collections::HashMap;

use magpie_state::ClientId;
use tokio::sync::watch;

use super::Stopping;

/// The clients with overdue submissions in one stream. The stream's byte limit bounds their number.
pub(super) struct Overdue {
    clients: watch::Sender<Clients>,
}

#[derive(Default)]
struct Clients {
    /// The number of overdue submissions of each client.
    given_up: HashMap<ClientId, u32>,
    /// Whether the stream has ended, leaving the outcome of its batches unknown.
    is_closed: bool,
}

impl Overdue {
    pub(super) fn new() -> Self {
        Self {
            clients: watch::Sender::default(),
        }
    }

    /// Marks one submission of each listed client as overdue.
    pub(super) fn give_up(&self, clients: Vec<ClientId>) {
        if !clients.is_empty() {
            self.clients.send_modify(|state| {
                for client in clients {
                    *state.given_up.entry(client).or_default() += 1;
                }
            });
        }
    }

    /// Records that one overdue submission of each listed client has completed.
    pub(super) fn settle(&self, clients: &[ClientId]) {
        if !clients.is_empty() {
            self.clients.send_modify(|state| {
                for client in clients {
                    if let Some(count) = state.given_up.get_mut(client) {
                        *count -= 1;
                        if *count == 0 {
                            state.given_up.remove(client);
                        }
                    }
                }
            });
        }
    }

    /// Records that the stream has ended. All clients count as overdue from now on.
    pub(super) fn close(&self) {
        self.clients.send_modify(|state| state.is_closed = true);
    }

    /// Whether a timed-out submission of `client` may still commit.
    pub(super) fn has(&self, client: &ClientId) -> bool {
        let state = self.clients.borrow();
        state.is_closed || state.given_up.contains_key(client)
    }

    /// Resolves when `client` has no overdue submission, or fails when the stream ends.
    pub(super) async fn settled(&self, client: &ClientId) -> Result<(), Stopping> {
        let mut clients = self.clients.subscribe();
        let is_settled = |state: &Clients| state.is_closed || !state.given_up.contains_key(client);
        let state = clients.wait_for(is_settled).await.map_err(|_| Stopping)?;
        if state.is_closed {
            return Err(Stopping);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    #![expect(clippy::unwrap_used, reason = "tests")]

    use super::*;

    #[tokio::test]
    async fn a_client_is_settled_when_everything_given_up_is_answered() {
        let client = ClientId("phone".try_into().unwrap());
        let overdue = Overdue::new();
        assert_eq!(overdue.settled(&client).await, Ok(()));
        overdue.give_up(vec![client.clone(), client.clone()]);
        overdue.settle(std::slice::from_ref(&client));
        assert!(overdue.has(&client));
        assert!(futures::poll!(std::pin::pin!(overdue.settled(&client))).is_pending());
        overdue.settle(std::slice::from_ref(&client));
        assert!(!overdue.has(&client));
        assert_eq!(overdue.settled(&client).await, Ok(()));
        overdue.close();
        assert_eq!(overdue.settled(&client).await, Err(Stopping));
        assert!(overdue.has(&client), "what was on the way stays unknown");
    }
}
