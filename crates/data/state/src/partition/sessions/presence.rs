//! Records when clients were last seen, and that a session was deleted.
//!
//! A node reports a time with each attach and detach. A node that dies cannot detach, so each progress report also carries one time for all
//! its connections. No decision depends on these times.

use super::super::Changed;
use super::super::events::EventKind;
use super::{Sessions, key};
use crate::{ClientId, Epoch, NodeIncarnation};

impl Sessions {
    /// Ignores a client that is not attached through `stream`: its attach was rejected, or a newer connection has reported a later time.
    pub(in super::super) fn seen(
        &mut self,
        stream: NodeIncarnation,
        client: &ClientId,
        at_ms: u64,
        changed: &mut Changed,
    ) {
        let Some(number) = self.table.find(&client.0) else {
            return;
        };
        let session = self.table.at_mut(number);
        if session
            .attached()
            .is_some_and(|(_, holder)| holder == stream)
        {
            session.last_seen_ms = session.last_seen_ms.max(at_ms);
            changed.insert(key(&client.0));
        }
    }

    /// Reports the session as ended in place of the event of the attach at `epoch`, and returns true, unless that attach was rejected.
    pub(in super::super) fn deleted(&mut self, client: &ClientId, epoch: Epoch) -> bool {
        let Ok(number) = self.table.find_attached(client, epoch) else {
            return false;
        };
        self.effects
            .record_event(self.table.at(number), EventKind::Ended);
        true
    }
}
